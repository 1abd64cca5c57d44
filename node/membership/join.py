"""Join a mesh: fetch and verify it, write the node's directory and request membership.

The invitation identifies the mesh and the contact; trusting any contact requires a flag. All data
is verified: the genesis by its hash (the mesh ID), the chain of epochs by its signatures and by the
epoch in the invitation, and the newest checkpoint by its certificate of Q validators' signatures
and by the Merkle root of its anchor.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import structlog

from shoal.consensus.ledger.invitations import JOINING, Invitation
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import UserError
from shoal.node.common.memory import gib, require_memory
from shoal.node.common.progress import report_progress
from shoal.node.identity.identity import Identity, short
from shoal.node.membership.contact_mesh import FetchedMesh, fetch_mesh, write_mesh
from shoal.node.membership.create_mesh import Start
from shoal.node.membership.invitations import keep_invitation
from shoal.node.membership.plan_kind import kind_settings
from shoal.node.membership.sequence_length import (
    SETTING,
    sequence_of_joiner,
    sequence_setting,
)
from shoal.node.membership.training_memory import Fit, fit_sequence
from shoal.node.membership.training_threads import threads_setting
from shoal.node.settings.data_sources import token_cache
from shoal.node.settings.hub import PREFIX
from shoal.node.settings.node_settings import CONFIG_NAME, document_settings, load_settings
from shoal.node.settings.presets import Preset, with_preset
from shoal.node.storage.genesis import Genesis
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.summary import Summary
from shoal.training.lm.tokenizer import load_tokenizer
from shoal.training.models.build import count_parameters
from shoal.training.models.config import is_by_programs

log = structlog.get_logger()

NO_PRESET = Preset(mesh={}, settings={})
BUILTIN_TEXT = "builtin:0/1"


class MissingOptionsError(UserError):
    """Joining needs more `shoal join` options. `options` maps each to a suggested value or ""."""

    def __init__(self, message: str, options: Mapping[str, str]) -> None:
        super().__init__(message)
        self.options = options


def require_options(genesis: Genesis, chosen: Mapping[str, Any]) -> None:
    """Raise MissingOptionsError if a member with these settings could not train."""
    if not chosen.get("train.enabled", True):
        return
    needs, options = [], {}
    has_program = bool(chosen.get("train.program"))
    if genesis.lora is not None and not chosen.get("train.base") and not has_program:
        name = genesis.lora.base
        needs.append(f"fine-tunes the model {name}")
        # A local directory on the creator's machine cannot be suggested here.
        options["--base"] = f"{PREFIX}{name}" if "/" in name else ""
    if genesis.task is not None and ":" in genesis.task.name and not chosen.get("train.task"):
        needs.append(
            f"runs the code of the task {genesis.task.name}, which you must have installed and "
            "trust"
        )
        options["--task"] = genesis.task.name
    if not chosen.get("train.data") and (genesis.is_text or genesis.kind) and not has_program:
        if genesis.builtin_text is False:
            needs.append("trains on its members' own data")
            options["--data"] = ""
        elif genesis.builtin_text is None:
            log.warning(
                "join.built-in-text",
                why="this node has no data and will train on the built-in text; see --data",
            )
    if options:
        raise MissingOptionsError(f"this mesh {' and '.join(needs)}", options)


async def join_mesh(
    address: str,
    directory: Path,
    *,
    listen: str,
    advertise: str,
    data: str | None,
    invitation: Invitation,
    contact: bytes | None,
    preset: Preset = NO_PRESET,
    flags: Mapping[str, object] | None = None,
) -> None:
    """Fetch a mesh from `address` and write its genesis, newest checkpoint, a key and node.toml.

    After an interruption, call it again to resume: the key, complete chunks and checkpoints are
    kept. node.toml is written last and atomically, so a directory that has one is a node.

    `invitation` identifies the mesh and an epoch of its history, and is stored for the node.
    `contact` is the ID required at the join port `address`; None trusts any. If `data` is None, the
    built-in text is used.

    Raises UnreachableError if no member responds, and UserError if the data is invalid or belongs
    to another mesh or history than the invitation or the directory; only chunks are left behind
    then. Raises MissingOptionsError if a setting is missing, and keeps the invitation for the next
    call.
    """
    if invitation.role not in JOINING:
        raise UserError(
            "this invitation only allows following the model; use `shoal follow`, or ask for an "
            "invitation with --role member"
        )
    training: dict[str, object] = {}
    chosen = with_preset(preset, {} if data is None else {"train.data": data}, flags)

    def accept(genesis: Genesis) -> None:
        if chosen.get("train.enabled", True):
            require_memory(genesis.schema.layout.total)
        try:
            require_options(genesis, chosen)
        except MissingOptionsError:
            directory.mkdir(parents=True, exist_ok=True)
            keep_invitation(directory, invitation)
            raise

    def check(genesis: Genesis) -> None:
        training.update(_training_settings(genesis, chosen))

    fetched = await fetch_mesh(
        address,
        directory,
        invitation=invitation,
        contact=contact,
        accept=accept,
        check=check,
    )
    report_progress("verifying and saving the download")
    await asyncio.to_thread(
        _write_directory,
        directory,
        invitation,
        fetched,
        with_preset(
            preset,
            {
                "node.name": directory.name,
                "node.listen": listen,
                "node.advertise": advertise,
                "node.peers": [f"{each.node_id.hex()}@{each.address}" for each in fetched.members],
                "node.contacts": [
                    f"{peer.hex()}@{each}" for peer, each in fetched.join_ports.items()
                ],
                "train.data": chosen.get("train.data", BUILTIN_TEXT),
                **training,
            },
            flags,
        ),
        chosen,
    )


def _training_settings(
    genesis: Genesis, chosen: Mapping[str, Any], data: Summary | None = None
) -> dict[str, object]:
    """Return settings that suit the mesh's model, this machine and, if given, the data.

    Raises UserError if the model cannot be trained here.
    """
    if genesis.kind:
        return kind_settings(genesis.model_config, chosen)
    sequence = sequence_of_joiner(genesis, chosen, data)
    size = count_parameters(genesis.model_config) if genesis.is_text else 0
    fit = Fit({}, 0)
    if genesis.is_text and genesis.budget is None and chosen.get("train.enabled", True):
        tokens = data.tokens if data is not None and genesis.parameters.ends else 0
        sequence, fit = fit_sequence(
            chosen, genesis.model_config, genesis.lora, sequence=sequence, corpus_tokens=tokens
        )
    if fit.settings:
        log.info("training.memory", step=gib(fit.step_bytes), **fit.settings)
    by_program = {"train.program": True} if is_by_programs(genesis.model_config) else {}
    return {
        **sequence_setting(sequence),
        **threads_setting(chosen, size),
        **fit.settings,
        **by_program,
    }


def _settings_for_data(
    genesis: Genesis, chosen: Mapping[str, Any], directory: Path
) -> dict[str, object]:
    """Return settings that suit the length of this node's conversations.

    `directory` contains the mesh's tokenizer. Raises UserError if the data is unusable.
    """
    data = str(chosen.get("train.data", BUILTIN_TEXT))
    trains = chosen.get("train.enabled", True) and genesis.is_text and genesis.budget is None
    if not trains or chosen.get("train.program") or SETTING in chosen or data.startswith("builtin"):
        return {}
    train = {name: value for name, value in chosen.items() if name.startswith("train.")}
    try:
        tokenizer = load_tokenizer(directory / "genesis" / "tokenizer", genesis.model_config)
        cache = token_cache(load_settings(None, train).train, directory)
        found = Start(genesis.model_config, tokenizer, {}, token_cache=cache).read(data)
    except TrainingError as error:
        raise UserError(str(error)) from None
    assert isinstance(found, Corpus), "only a task has other data"
    if sequence_of_joiner(genesis, chosen, found.summary) == sequence_of_joiner(genesis, chosen):
        return {}
    return _training_settings(genesis, chosen, found.summary)


def _own_key(path: Path) -> Identity:
    """Return the key from an earlier attempt, or a new one."""
    if not path.exists():
        return Identity.create(path)
    if path.stat().st_size == 0:
        # Interrupted between creating and filling the file, so no key is lost.
        path.unlink()
        return Identity.create(path)
    return Identity.load(path)


def _write_directory(
    directory: Path,
    invitation: Invitation,
    fetched: FetchedMesh,
    values: Mapping[str, object],
    chosen: Mapping[str, Any],
) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    keep_invitation(directory, invitation)
    identity = _own_key(directory / "identity.key")
    write_mesh(directory, fetched)
    values = {**values, **_settings_for_data(fetched.genesis, chosen, directory)}
    write_durably(directory / CONFIG_NAME, document_settings(values).encode())
    log.info(
        "mesh.fetched",
        mesh=fetched.genesis.mesh_id.hex(),
        height=0 if fetched.part is None else fetched.part.height,
        node=short(identity.node_id),
    )
