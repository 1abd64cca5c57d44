"""The model that a user means by JOB or JOB:HEIGHT."""

import json
from pathlib import Path

from shoal.analysis.scoring.result import ModelId
from shoal.jobs.core.job import Job
from shoal.jobs.core.kind import ModelForm, form_of
from shoal.jobs.core.site import Site
from shoal.node.common.errors import UserError
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint
from shoal.node.storage.history import history_of


def model_named(site: Site, text: str) -> tuple[Job, ModelId]:
    """Return the model JOB, which is its best checkpoint, or JOB:HEIGHT; raises UserError."""
    name, _, height = text.partition(":")
    job = site.job(name)
    place, end = site.place(job), job.ends.get(site.id)
    if end is None or end.body.root is None:
        raise UserError(f"this site has no model of job {job.name}; use a site that finished it")
    if (form := form_of(job)) is None or (form is ModelForm.FIT and height):
        raise UserError(f"{text} is not a model; name a job that trained or fitted one")
    if form is ModelForm.FIT:
        return job, ModelId(job.id, job.proposal.name, end.body.root)
    is_height = height.isascii() and height.isdecimal()
    if not (place / "checkpoints" / height).is_dir() or (height and not is_height):
        raise UserError(f"this site does not store the model {text}")
    checkpoint = chosen_checkpoint(place / "checkpoints" / height if height else place)
    own, lora = history_of(checkpoint)[0], _document(checkpoint).get("lora") or {}
    return job, ModelId(job.id, job.proposal.name, own.root, own.height, lora.get("base", ""))


def _document(checkpoint: Path) -> dict[str, dict[str, str]]:
    return dict(json.loads((checkpoint / "genesis.json").read_bytes()))
