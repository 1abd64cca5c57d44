"""`shoal join`: choose a new node's addresses, join the mesh and write its settings."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path

from shoal.consensus.ledger.invitations import Invitation
from shoal.node.common.addresses import everywhere, is_wildcard, split_address
from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import free_address
from shoal.node.common.own_address import own_address
from shoal.node.membership.identifier_choice import choice_of
from shoal.node.membership.invitations import keep_invitation
from shoal.node.membership.join import Suggest, join_mesh, require_options, training_settings
from shoal.node.membership.readable_updates import has_own_data, require_mesh_consent
from shoal.node.membership.whom_to_ask import JoinTarget
from shoal.node.settings.data_sources import absolute_source
from shoal.node.settings.hub import local_data
from shoal.node.settings.node_settings import CONFIG_NAME, Settings, load_settings
from shoal.node.settings.policy import (
    privacy_table,
    require_policy,
    require_same_plan,
    statement,
    with_minimum,
)
from shoal.node.settings.presets import (
    SHARED,
    Preset,
    apply_preset,
    flatten,
    load_preset,
    with_preset,
)
from shoal.node.settings.toml_file import read_toml
from shoal.node.storage.genesis import Genesis, load_genesis, privacy_text
from shoal.node.verify.origin import origin_lines
from shoal.tables.source import REPLACE
from shoal.training.workloads import suggest

NO_MODEL_STATEMENT = (
    "privacy: this mesh has no model, and this node uses no data until it accepts a job; see "
    "`shoal job --help`"
)


def join_and_configure(
    target: JoinTarget,
    directory: Path,
    *,
    data: str | None,
    listen: str | None,
    advertise: str,
    preset: Path | None,
    flags: Mapping[str, object],
    agrees: bool = False,
    suggest: Suggest = suggest,
    report: Callable[[list[str]], None] = lambda lines: None,
) -> tuple[Settings, tuple[str, ...]]:
    """Download a mesh's genesis into a directory, then write its node.toml.

    Calling this again resumes an interrupted join. An existing node receives the new invitation and
    the given settings. `data` is None for the built-in text. `flags` are further settings by dotted
    name, which are also written to node.toml. `report` receives what the mesh protects and what
    this node will disclose, before any data is read. `agrees` is consent to readable updates that
    is not stored. Returns the settings and a data summary.

    Raises UserError for invalid input, before any request, NotAdmittedError for an invitation from
    another history, UnreachableError if no member answers, and the errors of `join_mesh`.
    """
    if data is not None:
        local_data(data)
        data = absolute_source(data)
    chosen = load_preset(preset)
    table, flags = privacy_table(chosen, flags), with_minimum(chosen, flags)
    is_node = (directory / CONFIG_NAME).exists()

    def review(genesis: Genesis) -> None:
        stored = flatten(read_toml(directory / CONFIG_NAME)) if is_node else {}
        given = stored if data is None else stored | {"train.data": data}
        planned = load_settings(None, with_preset(chosen, given, flags))
        policy = planned.policy
        if not genesis.has_run:
            report([NO_MODEL_STATEMENT, *_unused(chosen)])
            if data is not None:
                raise UserError(
                    "this mesh has no model, so --data would have no effect; join without it, "
                    "then register the data with `shoal dataset add`"
                )
            return
        protection = privacy_text(genesis.privacy, genesis.origin) if genesis.privacy else ""
        origin = [f"origin: {each}" for each in origin_lines(genesis.origin)]
        lines = statement(policy, genesis.privacy, genesis.access, protection)
        report([*origin, *lines, *_unused(chosen)])
        require_policy(policy, genesis.privacy, genesis.access)
        require_same_plan(table, genesis.privacy)
        is_read_by_shoal = genesis.workload.reads_data and not planned.train.program
        if choice_of(planned.train.data) == REPLACE and not is_read_by_shoal:
            raise UserError(
                "your own code reads the data of this mesh, so Shoal cannot replace identifiers in "
                "it; remove them yourself, and join without --identifiers"
            )
        has_shared = is_node and has_own_data(genesis, load_settings(directory).train)
        if has_own_data(genesis, planned.train) and not (agrees or has_shared):
            readers = "its members, and whomever they invite, can read this node's updates"
            require_mesh_consent(policy, genesis, readers)

    if is_node:
        review(load_genesis(directory / "genesis")[0])
        overrides = {"train.data": data, "node.listen": listen, "node.advertise": advertise or None}
        return _invited_again(directory, target.invitation, chosen, {**overrides, **flags}, suggest)
    proxy = load_settings(None, with_preset(chosen, {}, flags)).node.http_proxy
    # Behind a proxy, this machine may neither resolve the contact's name nor have a route to it.
    contact = "" if proxy else split_address(target.address)[0]
    listen, advertise = addresses_to_join(listen, advertise, contact)
    addresses = {"node.listen": listen, "node.advertise": advertise}
    load_settings(None, {**chosen.settings, **addresses, **flags})
    summary = asyncio.run(
        join_mesh(
            target.address,
            directory,
            listen=listen,
            advertise=advertise,
            data=data,
            invitation=target.invitation,
            contact=target.contact,
            retries=True,
            preset=chosen,
            flags=flags,
            proxy=proxy,
            suggest=suggest,
            review=review,
        )
    )
    return load_settings(directory), summary


def _unused(preset: Preset) -> list[str]:
    tables = [f"[{name}]" for name in SHARED if getattr(preset, name)]
    note = f"note: the mesh has its own settings in place of the preset's {' and '.join(tables)}"
    return [note] if tables else []


def addresses_to_join(listen: str | None, advertise: str, contact: str) -> tuple[str, str]:
    """Return a new node's listen address and its advertised address ("" if they are equal).

    `contact` is the host of the member through which it joins. If that is another machine, the new
    node must be reachable from outside too. With "", the default route decides the address.
    """
    if advertise or (listen is not None and not is_wildcard(listen)):
        return listen or free_address(), advertise
    host = own_address(contact)
    if not host:
        return listen or free_address(), ""
    listen = listen or everywhere(f"{host}:{split_address(free_address())[1]}")
    return listen, f"{host}:{split_address(listen)[1]}"


def _invited_again(
    directory: Path,
    invitation: Invitation,
    preset: Preset,
    flags: Mapping[str, object],
    suggest: Suggest,
) -> tuple[Settings, tuple[str, ...]]:
    """Give an existing node a new invitation and other settings; raises UserError."""
    genesis, _, _ = load_genesis(directory / "genesis")
    if genesis.mesh_id != invitation.mesh_id:
        raise UserError(
            f"{directory} is a node of mesh {genesis.mesh_id.hex()}, but the invitation is for "
            f"{invitation.mesh_id.hex()}; use a new directory"
        )
    keep_invitation(directory, invitation)
    summary = tuple[str, ...]()
    if flags["train.data"] is not None:
        # Unusable data must not replace the node's own.
        train = load_settings(directory).train.model_dump(exclude_unset=True)
        chosen = with_preset(preset, {f"train.{key}": each for key, each in train.items()}, flags)
        _, summary = training_settings(genesis, chosen, directory, suggest, with_data=True)
    apply_preset(preset, directory, flags)
    settings = load_settings(directory)
    require_options(genesis, {f"train.{key}": value for key, value in settings.train})
    return settings, summary
