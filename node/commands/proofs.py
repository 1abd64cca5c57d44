"""Commands for checkpoints on disk: `shoal verify`, `audit`, `average`, `own`."""

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

import typer

from shoal.node.commands.options import AsJson, answer
from shoal.node.common.errors import DamagedError, UserError
from shoal.node.common.progress import progress_bar, report_progress


def verify(
    directory: Annotated[
        Path,
        typer.Argument(help="a checkpoint, a node's directory, a .gguf file or a compressed model"),
    ],
    trust: Annotated[
        str | None, typer.Option(metavar="MESH", help="mesh id in hex, or a genesis.json")
    ] = None,
    checkpoint: Annotated[
        Path | None, typer.Option(help="for the last two: the checkpoint that it was made of")
    ] = None,
    base: Annotated[
        Path | None, typer.Option(help="for a .gguf file: the base model of adapters")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Verify a checkpoint from its directory alone, or a GGUF file from its checkpoint.

    Of a model that `shoal compress` wrote it names the recipe and the parent, and verifies the
    parent.

    Needs no network and no running node. Exit code 0: verified; 4: refused, with the reason; 2:
    nothing to verify. Without --trust it accepts the genesis in the directory and prints the mesh
    id for you to compare.

    Example: shoal verify runs/mesh/node0/checkpoints/3 --trust runs/mesh/node0/genesis/genesis.json
    """
    from shoal.node.storage.checkpoint_dirs import reading
    from shoal.node.verify.compressed import FACTS
    from shoal.node.verify.formats import Refused
    from shoal.node.verify.verify import trusted_mesh, verify_checkpoint

    mesh_id = trusted_mesh(trust) if trust is not None else None
    if directory.suffix == ".gguf":
        _verify_file(directory, checkpoint, base, mesh_id, as_json=as_json)
        return
    if (directory / FACTS).is_file():
        _verify_compressed(directory, checkpoint, mesh_id, as_json=as_json)
        return
    of_node = (directory / "checkpoints").is_dir()
    try:
        with (
            reading(directory) if of_node else nullcontext(directory) as place,
            progress_bar("reading"),
        ):
            proof = verify_checkpoint(place, mesh_id, tell=report_progress)
    except Refused as refusal:
        if as_json:
            facts = {"proved": False, "reason": refusal.reason, "message": str(refusal)}
            print(json.dumps(facts, indent=2))
        raise
    answer(proof.to_json(), proof.lines(), as_json=as_json)


def _verify_file(
    file: Path, checkpoint: Path | None, base: Path | None, trust: bytes | None, *, as_json: bool
) -> None:
    if checkpoint is None:
        raise UserError(
            f"{file} proves nothing by itself; name the checkpoint it was made of: --checkpoint DIR"
        )
    with progress_bar("making it again"):
        from shoal.node.models.gguf_file import matches
        from shoal.node.models.open_model import own_base

        found = matches(file, checkpoint, base=own_base(checkpoint, base), trust=trust)
    facts = found.as_plain()
    line = f"proved: {file} is checkpoint {facts['height']} of mesh {facts['mesh_id']}"
    answer({"proved": True, **facts}, [line], as_json=as_json)


def _verify_compressed(
    directory: Path, checkpoint: Path | None, trust: bytes | None, *, as_json: bool
) -> None:
    """Print what a compressed model says of itself; raises UserError if nothing is proved."""
    from shoal.node.verify.compressed import Compressed
    from shoal.node.verify.verify import verify_checkpoint

    found = Compressed.read(directory)
    if checkpoint is not None:
        if found.parent is not None and (checkpoint / "checkpoints").is_dir():
            checkpoint = checkpoint / "checkpoints" / str(found.parent["height"])
        with progress_bar("reading its parent"):
            proof = verify_checkpoint(checkpoint, trust, deltas=False, tell=report_progress)
        found.require_parent(
            mesh=proof.mesh_id, height=proof.record.height, root=proof.record.anchor_root
        )
    proved = checkpoint is not None
    answer(found.to_json(parent_proved=proved), found.lines(parent_proved=proved), as_json=as_json)
    if not proved:
        raise UserError(
            f"{directory} proves nothing by itself; name the checkpoint it was made of: "
            "--checkpoint DIR"
        )


def audit(
    directory: Annotated[Path, typer.Argument(help="a checkpoint, or a node's directory")],
    previous: Annotated[
        Path | None, typer.Option(help="the checkpoint before it, if in another directory")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Replay the signed deltas of checkpoints, by member.

    Starts from the previous checkpoint (height 1: the genesis), applies every delta of the cut and
    compares the root with the certified one. Exit code 0: reproduced; 4: not reproduced, with the
    reason; 2: required data was not kept.

    Example: shoal audit runs/mesh/node0
    """
    with progress_bar("loading"):
        from shoal.node.storage.audit import audit_all

        audits, skipped = audit_all(directory, previous)
    if as_json:
        facts = {"audits": [each.to_json() for each in audits], "skipped": skipped}
        print(json.dumps(facts, indent=2))
    else:
        print("\n\n".join("\n".join(each.lines()) for each in audits))
        for height, why in skipped.items():
            print(f"\ncheckpoint {height} was not audited: {why}")
    if wrong := [each for each in audits if not each.reproduced]:
        first = wrong[0].problems[0]
        raise DamagedError(
            f"checkpoint {wrong[0].height} does not follow from its deltas: "
            f"{first.reason}: {first.detail}"
        )


def average(
    directory: Annotated[Path, typer.Argument(help="a node's directory")],
    target: Annotated[Path, typer.Argument(help="the directory to create")],
    last: Annotated[int, typer.Option(min=2, max=1000, help="number of checkpoints, at most")] = 3,
    trust: Annotated[
        str | None, typer.Option(metavar="MESH", help="mesh id in hex, or a genesis.json")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Average the newest checkpoints; often better than each of them.

    Averaging reduces the noise of the last steps while the learning rate is high, but lags behind
    if the model still improves much between checkpoints. Verifies every checkpoint first. The
    result opens like a checkpoint, but has no certificate. A node keeps retention.keep_whole
    checkpoints.

    Example: shoal average runs/mesh/node0 runs/averaged
    """
    from shoal.node.verify.verify import trusted_mesh

    mesh_id = trusted_mesh(trust) if trust is not None else None
    with progress_bar("loading"):
        from shoal.node.models.average import average, facts_of

        proofs = average(directory, target, last=last, trust=mesh_id, tell=report_progress)
    facts = facts_of(proofs)
    heights = ", ".join(str(proof.record.height) for proof in proofs)
    line = f"{target} is the mean of the certified checkpoints {heights} of mesh {facts['mesh']}"
    answer({"directory": str(target), **facts}, [line], as_json=as_json)


def own(
    directory: Annotated[Path, typer.Argument(help="a node's directory")],
    target: Annotated[Path, typer.Argument(help="the directory to create")],
    as_json: AsJson = False,
) -> None:
    """Export the model that this node has trained itself.

    It is the mean of the node's weights over its last rounds (train.own_mean_rounds in node.toml),
    including what it has not sent, and often better than the mesh's model if the budget is small.
    It opens like a checkpoint, but has no signatures.

    Example: shoal own runs/mesh/node0 runs/own
    """
    with progress_bar("loading"):
        from shoal.node.models.export_local_average import own_model

        facts = own_model(directory, target)
    line = f"{target} is the mean of this node's own weights up to its round {facts['round']}"
    answer({"directory": str(target), **facts}, [line], as_json=as_json)
