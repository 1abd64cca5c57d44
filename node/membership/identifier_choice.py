"""A site's choice to replace or to keep the identifiers in its text, before others get the model.

The choice is an option of the data source, so every reader follows it. Like the consent to readable
updates, it is never asked when a node starts. What was found is shown only to the operator.
"""

from collections.abc import Callable
from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.settings.data_sources import split_source, with_options
from shoal.node.settings.hub import local_data
from shoal.node.settings.node_settings import CONFIG_NAME, Settings
from shoal.node.settings.presets import Preset, apply_preset
from shoal.node.settings.toml_file import read_toml
from shoal.node.storage.genesis import Genesis
from shoal.tables.source import IDENTIFIERS, KEEP, PATTERNS, REPLACE
from shoal.training.errors import TrainingError
from shoal.training.workloads import find_identifiers

TO_CHOOSE = f"--identifiers {REPLACE} or --identifiers {KEEP}"


class NeedsChoice(UserError):
    """The operator must choose what happens to the identifiers that `risk` lists.

    `choose` stores the answer, if there is a place for it yet.
    """

    def __init__(
        self, source: str, found: str, how: str, choose: Callable[[str], None] | None = None
    ) -> None:
        self.source, self.choose = source, choose
        self.risk = risk_text(source, found)
        super().__init__(f"{self.risk}. Nothing was sent. To choose, {how}")


def risk_text(source: str, found: str) -> str:
    """Say what was found in a source, and why that matters."""
    place = split_source(source)[0]
    return f"the text of {place} has {found}. A model can repeat these to whoever has it"


def choice_of(source: str) -> str:
    """Return what a source does with identifiers, or "" if nobody has chosen."""
    return split_source(source)[1].get(IDENTIFIERS, "")


def with_choice(source: str, choice: str) -> str:
    """Return a source with this choice; raises UserError if it is none."""
    if choice not in (REPLACE, KEEP):
        raise UserError(f'identifiers must be "{REPLACE}" or "{KEEP}", not "{choice}"')
    return with_options(source, **{IDENTIFIERS: choice})


def for_user_code(source: str) -> str:
    """Return a source without the options about identifiers, which only Shoal's readers know."""
    return with_options(source, **{IDENTIFIERS: "", PATTERNS: ""})


def found_in(source: str, genesis: Genesis, directory: Path) -> str:
    """List the identifiers in the text that a node would train on, or return "".

    `directory` has the genesis. Raises UserError.
    """
    if not genesis.workload.reads_data:
        return ""
    try:
        files = directory / "genesis/tokenizer"
        return find_identifiers(genesis.model_config, genesis.recipe, files, local_data(source))
    except TrainingError as error:
        raise UserError(str(error)) from None


def require_choice_to_invite(settings: Settings, genesis: Genesis, started_s: float) -> None:
    """Raise UserError unless a node, which started at `started_s`, follows a choice."""
    train, directory = settings.train, settings.node.directory
    if not (genesis.has_run and train.enabled) or train.program:
        return
    choice = choice_of(train.data)
    if choice == REPLACE and (directory / CONFIG_NAME).stat().st_mtime > started_s:
        raise UserError(
            "the node reads its data when it starts, so restart it to replace the identifiers, and "
            "then invite again. The model keeps what it has learned so far; for one without that, "
            f"create a new mesh with --data '{train.data}'"
        )
    if choice:
        return
    try:
        found = found_in(train.data, genesis, directory)
    except UserError as error:
        found = f"perhaps identifiers, since it cannot be searched ({error})"
    if found:
        how = f"run `shoal invite {directory}` with {TO_CHOOSE}"
        raise NeedsChoice(train.data, found, how, lambda it: choose_for_node(directory, it))


def choose_for_node(directory: Path, choice: str) -> None:
    """Store a choice with the data in a node's node.toml; raises UserError."""
    source = read_toml(directory / CONFIG_NAME).get("train", {}).get("data", "")
    if not source or source.startswith("builtin"):
        raise UserError(
            f"{directory / CONFIG_NAME} names no data of your own; for a job's data, pass "
            "--identifiers to `shoal dataset add`"
        )
    apply_preset(Preset(), directory, {"train.data": with_choice(source, choice)})
