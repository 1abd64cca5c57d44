"""`datasets.json`: a site's datasets by name. A job names a dataset, and never learns its path."""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from shoal.node.common.atomic_files import locked, write_durably
from shoal.node.common.errors import DamagedError, UserError
from shoal.node.jobs.records import NAME_PATTERN, NAME_RULE
from shoal.node.settings.data_sources import MAPPING, absolute_source, split_source, with_options
from shoal.node.settings.hub import PREFIX

FILE_NAME = "datasets.json"
EPSILON_MAX = 1000.0


class Dataset(NamedTuple):
    """A dataset as its operator registered it."""

    # A path or hub:NAME, with the options of --data.
    source: str
    # The total privacy budget of all jobs; 0 if jobs need no differential privacy.
    epsilon: float = 0.0
    # The site's user program for jobs that need one, and its working directory.
    command: Sequence[str] = ()
    cwd: str = ""

    @property
    def unit(self) -> str:
        """The unit of privacy, as a phrase."""
        found = re.search(r"[?&]record=([^&]+)", self.source)
        return f"all data with the same {found[1]}" if found else "one row, file or conversation"


def new_dataset(
    source: str,
    *,
    record: str = "",
    mapping: str = "",
    epsilon: float = 0.0,
    command: Sequence[str] = (),
) -> Dataset:
    """Check an operator's description of a dataset, without reading it; raises UserError."""
    given = {"record": record, MAPPING: mapping and os.path.realpath(os.path.expanduser(mapping))}
    for name, value in given.items():
        if {*"?&"} & {*value}:
            raise UserError(f"--{name} {value}: it must not contain ? or &; rename it")
    chosen = {name: value for name, value in given.items() if value}
    source = absolute_source(with_options(os.path.expanduser(source), **chosen))
    if (path := split_source(source)[1].get(MAPPING)) and not os.path.isfile(path):
        raise UserError(f"the mapping {path} does not exist")
    # A file name may itself contain the characters that begin options and patterns.
    place = re.split(r"[?#]|[^/]*[*[]", source, maxsplit=1)[0]
    if not (source.startswith(("builtin", PREFIX)) or any(map(os.path.exists, (source, place)))):
        raise UserError(f"{place} does not exist")
    if not 0 <= epsilon <= EPSILON_MAX:
        raise UserError(f"a dataset's epsilon must be between 0 and {EPSILON_MAX:g}")
    if command and not ("{node}" in command or {"{weights}", "{result}"} <= {*command}):
        raise UserError(
            "the command must contain {node}, the directory to pass to shoal.join_training, or "
            "{weights} and {result}, the files that it reads and writes in each round"
        )
    return Dataset(source, float(epsilon), [*command], os.getcwd() if command else "")


def require_name(name: str, of: str) -> None:
    """Raise UserError unless this can be the name of a dataset or a job."""
    if not re.fullmatch(NAME_PATTERN, name):
        raise UserError(f'"{name}" cannot be the name of a {of}; {NAME_RULE}')


def read_datasets(directory: Path) -> dict[str, Dataset]:
    """Return the datasets of a node directory; raises DamagedError."""
    path = directory / FILE_NAME
    try:
        return {name: Dataset(**each) for name, each in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError, AttributeError) as error:
        raise DamagedError(
            f"{path} is damaged ({error}); delete it, and register the datasets again"
        ) from None


def set_dataset(directory: Path, name: str, dataset: Dataset | None) -> None:
    """Register or replace a dataset, or remove it with None; raises UserError."""
    require_name(name, "dataset")
    with locked(directory):
        known = read_datasets(directory)
        if dataset is None and name not in known:
            raise UserError(f"{directory} has no dataset {name}; `shoal dataset list` shows them")
        content = {key: each._asdict() for key, each in (known | {name: dataset}).items() if each}
        write_durably(directory / FILE_NAME, json.dumps(content, indent=1).encode(), private=True)
