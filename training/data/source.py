"""The syntax of a data source, PATH?NAME=VALUE&NAME=VALUE, and the files that it selects."""

import os
import re
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Self

from shoal.training.data.column_names import COMPLETION, LABEL, PROMPT
from shoal.training.data.columns import PURPOSES
from shoal.training.data.text_encoding import known_encoding
from shoal.training.errors import TrainingError

FILES, ENCODING, LEARN, RECORD, ANSWERS = "files", "encoding", "learn", "record", "answers"
SPLIT, MEMBERS = "split", "members"
OPTION_NAMES = (*PURPOSES, LABEL, FILES, ENCODING, LEARN, RECORD, ANSWERS, SPLIT)
_OPTION = rf"(?:{'|'.join(OPTION_NAMES)})=[^?&]+"
OPTIONS = re.compile(rf"\?({_OPTION}(?:&{_OPTION})*)$")
# Advice for common formats that contain text but are not supported.
ADVICE = {
    suffix: advice
    for suffixes, advice in (
        (".doc .odt .rtf .pages", "unsupported document format; save it as .docx"),
        (".ppt .pptx .odp .key", "slides are not supported; save them as .pdf"),
        (".numbers", "unsupported spreadsheet format; save it as .xlsx"),
        (".zip .tar .tgz .7z .rar", "archives are not supported; unpack it"),
    )
    for suffix in suffixes.split()
}


@dataclass(slots=True)
class DataSource:
    """A file or directory, and the options for reading it. All methods may raise TrainingError."""

    path: Path
    # Shell patterns for the relative paths to read, in which * also matches "/".
    patterns: tuple[str, ...] = ()
    # The columns that the user selected, by role. Without any, columns.py detects them.
    columns: dict[str, str] = field(default_factory=dict)
    label: str = ""
    # The encoding of text that is not UTF-8.
    encoding: str | None = None
    # Train on whole conversations instead of only the answers.
    learns_all: bool = False
    # The column whose equal values group rows into one privacy record.
    record: str = ""
    # The person in a chat whose messages are the training targets.
    answers: str = ""
    # Whether the members divide this dataset among themselves (lm/shared_corpus.py).
    is_shared: bool = False

    @classmethod
    def parse(cls, source: str) -> Self:
        """Parse a path, optionally followed by options with OPTION_NAMES."""
        options = options_of(source)
        if (PROMPT in options) != (COMPLETION in options):
            raise TrainingError(
                f"{source}: prompt and completion must be given together, as "
                "?prompt=NAME&completion=NAME"
            )
        if options.get(LEARN, "answers") not in ("answers", "all"):
            raise TrainingError(
                f'{source}: learn must be "answers" or "all", not "{options[LEARN]}"'
            )
        if options.get(SPLIT, MEMBERS) != MEMBERS:
            raise TrainingError(f'{source}: split must be "members", not "{options[SPLIT]}"')
        return cls(
            Path(OPTIONS.sub("", source)),
            patterns=tuple(each for each in options.get(FILES, "").split(",") if each),
            columns={name: options[name] for name in PURPOSES if name in options},
            encoding=known_encoding(options[ENCODING]) if ENCODING in options else None,
            learns_all=options.get(LEARN) == "all",
            record=options.get(RECORD, ""),
            answers=options.get(ANSWERS, ""),
            is_shared=SPLIT in options,
            label=options.get(LABEL, ""),
        )

    @property
    def is_dataset(self) -> bool:
        """Whether the path is a directory written by `save_to_disk` of `datasets`."""
        is_split = all((self.path / name).is_file() for name in ("dataset_info.json", "state.json"))
        return is_split or (self.path / "dataset_dict.json").is_file()

    def files(self) -> list[Path]:
        """Return the file, or the directory's files that match and are not hidden, in order."""

        def fail(error: OSError) -> None:
            raise TrainingError(f"{error.filename}: {error.strerror}; check its permissions")

        try:
            if not self.path.exists():
                raise TrainingError(
                    f"{self.path} does not exist; the data must be a file, a directory, hub:NAME "
                    "or builtin:I/N"
                )
        except OSError as error:
            fail(error)
        if not self.path.is_dir():
            if advice := ADVICE.get(self.path.suffix.lower()):
                raise TrainingError(f"{self.path}: {advice}")
            return [self.path]
        files: list[Path] = []
        for folder, folders, names in os.walk(self.path, onerror=fail):
            folders[:] = sorted(name for name in folders if not name.startswith("."))
            files += (Path(folder, name) for name in sorted(names) if not name.startswith("."))
        return [*filter(self._matches, files)] if self.patterns else files

    def _matches(self, path: Path) -> bool:
        name = path.relative_to(self.path).as_posix()
        return any(fnmatchcase(name, pattern) for pattern in self.patterns)


def options_of(source: str) -> dict[str, str]:
    """Return the options that follow the path of a data source."""
    found = OPTIONS.search(source)
    return {} if found is None else dict(each.split("=", 1) for each in found[1].split("&"))
