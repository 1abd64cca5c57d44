"""A node's identity: one Ed25519 key pair. The public key is the node's id.

Every signature covers a domain tag first, so that bytes signed for one purpose are never valid for
another. The private key never leaves this module.
"""

import base64
import binascii
import os
import stat
from functools import lru_cache
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nacl.bindings import (
    crypto_scalarmult,
    crypto_sign_ed25519_pk_to_curve25519,
    crypto_sign_ed25519_sk_to_curve25519,
    crypto_sign_open,
)
from nacl.exceptions import BadSignatureError, CryptoError

from shoal.node.common.atomic_files import sync
from shoal.node.common.errors import DamagedError, UserError

ID_BYTES = 32
SIGNATURE_BYTES = 64
LINK_DOMAIN = b"SHOAL-LINK\x01"


def short(node_id: bytes) -> str:
    """Return the first eight hex digits of an id, for display."""
    return node_id.hex()[:8]


def id_text(node_id: bytes) -> str:
    """Encode an id as 52 base32 characters: hex would be too long for a DNS label."""
    return base64.b32encode(node_id).decode().rstrip("=").lower()


def parse_id_text(text: str) -> bytes:
    """Decode the output of `id_text`; raises ValueError for anything else."""
    try:
        node_id = base64.b32decode(text.upper() + "====")
    except binascii.Error:
        node_id = b""
    if len(node_id) != ID_BYTES or id_text(node_id) != text:
        raise ValueError("a node id must be 52 characters of base32")
    return node_id


def verify(public_key: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether `signature` (64 bytes) over `message` was made by `public_key` (32 bytes)."""
    check = _remembered if len(message) <= _REMEMBERED_BYTES_MAX else _is_signed
    return check(bytes(public_key), bytes(message), bytes(signature))


def _is_signed(public_key: bytes, message: bytes, signature: bytes) -> bool:
    # libsodium takes half as long as OpenSSL, and most of the cost of a vote is this. It accepts
    # nothing that OpenSSL refuses (keys of small order are refused as well).
    if len(public_key) != ID_BYTES or len(signature) != SIGNATURE_BYTES:
        return False
    try:
        crypto_sign_open(signature + message, public_key)
    except BadSignatureError:
        return False
    return True


# A delta is checked again with its cut, and a vote with each certificate that has it.
_remembered, _REMEMBERED_BYTES_MAX = lru_cache(maxsize=512)(_is_signed), 512


class Identity:
    """A node's key pair."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.node_id: bytes = key.public_key().public_bytes_raw()

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature over `message`, which begins with its domain."""
        return self._key.sign(message)

    def shared_with(self, other: bytes) -> bytes:
        """32 bytes that only the owners of this key and of `other` can compute (X25519)."""
        private = crypto_sign_ed25519_sk_to_curve25519(self._key.private_bytes_raw() + self.node_id)
        try:
            return crypto_scalarmult(private, crypto_sign_ed25519_pk_to_curve25519(other))
        except CryptoError:
            # Not a valid public key, so no owner can share the secret.
            return os.urandom(32)

    def certify(self, builder: x509.CertificateBuilder) -> x509.Certificate:
        """Sign a certificate. The signed bytes start with a DER tag, and no domain does."""
        return builder.sign(self._key, None)

    def encrypted(self, passphrase: bytes) -> bytes:
        """The key as encrypted PKCS8 in PEM."""
        return self._key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(passphrase),
        )

    @classmethod
    def decrypted(cls, pem: bytes, passphrase: bytes) -> Identity:
        """Decrypt a key from `encrypted`; raises ValueError for a wrong passphrase or content."""
        try:
            key = serialization.load_pem_private_key(pem, password=passphrase)
        except (TypeError, UnsupportedAlgorithm) as error:
            raise ValueError(str(error)) from None
        if not isinstance(key, Ed25519PrivateKey):
            raise ValueError("the key is not an Ed25519 key")
        return cls(key)

    @classmethod
    def generate(cls) -> Identity:
        """Create a key in memory only."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def create(cls, path: Path) -> Identity:
        """Create a key and write it to `path`, readable by its owner only.

        Raises UserError if there is a key already, since overwriting it would lose an identity.
        """
        identity = cls.generate()
        identity.write(path)
        return identity

    def write(self, path: Path) -> None:
        """Write the key to a new file, readable by its owner only; raises UserError."""
        pem = self._key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            raise UserError(f"{path} already exists; a node's key is never overwritten") from None
        with os.fdopen(descriptor, "wb") as file:
            file.write(pem)
            file.flush()
            sync(file.fileno())

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Read the key at `path`; raises UserError if it is missing, damaged or not private."""
        try:
            mode = stat.S_IMODE(path.stat().st_mode)
            pem = path.read_bytes()
        except FileNotFoundError:
            raise UserError(
                f"there is no identity key at {path}; create a node with `shoal init` or `shoal "
                "join`"
            ) from None
        except OSError as error:
            raise UserError(f"the identity key {path} cannot be read: {error.strerror}") from None
        if mode & 0o077:
            raise UserError(
                f"the identity key {path} is accessible to other users; run: chmod 600 {path}"
            )
        try:
            key = serialization.load_pem_private_key(pem, password=None)
        except ValueError, TypeError, UnsupportedAlgorithm, InternalError:
            raise DamagedError(
                f"the identity key {path} is damaged; to restore it from a backup, run `rm "
                f"{path}` and `shoal identity import FILE {path.parent}`. Without a backup, "
                "replace the node: run `shoal replace` on another member and `shoal join` here"
            ) from None
        if not isinstance(key, Ed25519PrivateKey):
            raise DamagedError(f"the identity key {path} is not an Ed25519 key")
        return cls(key)


def link_proof_bytes(mesh_id: bytes, signer: bytes, other: bytes, nonce: bytes) -> bytes:
    """Return the bytes that `signer` signs to prove its key to `other`, who chose `nonce`."""
    return LINK_DOMAIN + mesh_id + signer + other + nonce
