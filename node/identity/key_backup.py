"""Encrypted backups of a node's key, and whether one exists.

Without its key a node loses its membership and its vote. A backup is PKCS8, which any OpenSSL can
read. It is read back after writing, then recorded beside the key, so that a node without a backup
can warn about it.

A key restored to a directory without its votes must not vote: the node refuses to start there
(storage/database.py), because what the key has signed is unknown.
"""

import os
from pathlib import Path

from shoal.node.common.atomic_files import sync
from shoal.node.common.errors import DamagedError, UserError
from shoal.node.common.owner import make_private
from shoal.node.identity.identity import Identity

KEY_NAME = "identity.key"
BACKUP_NAME = "identity.backup"
PASSPHRASE_CHARACTERS_MIN = 10
_FILE_BYTES_MAX = 1 << 16


def backup_warnings(directory: Path, node_id: bytes) -> list[str]:
    """Warnings about the backup of this key; empty if there is one."""
    try:
        noted = (directory / BACKUP_NAME).read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        noted = ""
    if noted == node_id.hex():
        return []
    return [
        "this node's key has no backup, and losing the key means losing the membership; back it "
        f"up to another disk with: shoal identity export {directory} FILE"
    ]


def export_key(directory: Path, target: Path, passphrase: str) -> Identity:
    """Write the key of `directory` to a new encrypted file; raises UserError."""
    identity = Identity.load(directory / KEY_NAME)
    if len(passphrase) < PASSPHRASE_CHARACTERS_MIN:
        raise UserError(f"the passphrase needs at least {PASSPHRASE_CHARACTERS_MIN} characters")
    try:
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise UserError(f"{target} already exists; choose a new file name") from None
    with os.fdopen(descriptor, "wb") as file:
        file.write(identity.encrypted(passphrase.encode()))
        file.flush()
        sync(file.fileno())
    if _read(target, passphrase).node_id != identity.node_id:
        raise DamagedError(
            f"the backup {target} differs from what was written to it; try another disk"
        )
    (directory / BACKUP_NAME).write_text(f"{identity.node_id.hex()}\n", encoding="ascii")
    return identity


def import_key(source: Path, directory: Path, passphrase: str) -> Identity:
    """Restore a key from its backup; raises UserError if there is a key already, or for a bad file.

    If the key's votes are not there as well, the directory is marked so that no node starts in it.
    """
    identity = _read(source, passphrase)
    if (directory / KEY_NAME).exists():
        raise UserError(f"{directory} already has a key; a node's key is never overwritten")
    make_private(directory)
    boots = directory / "boots"
    if not (directory / "safety.db").exists() and not boots.exists():
        boots.write_text("1\n")
    identity.write(directory / KEY_NAME)
    (directory / BACKUP_NAME).write_text(f"{identity.node_id.hex()}\n", encoding="ascii")
    return identity


def _read(path: Path, passphrase: str) -> Identity:
    try:
        with path.open("rb") as file:
            pem = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}") from None
    try:
        if len(pem) > _FILE_BYTES_MAX:
            raise ValueError("too large")
        return Identity.decrypted(pem, passphrase.encode())
    except ValueError:
        raise UserError(
            f"{path} cannot be opened: the passphrase is wrong, or it is not a key backup"
        ) from None
