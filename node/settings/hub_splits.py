"""Find the files that make up a dataset's training split.

Datasets on the Hugging Face Hub declare splits in their dataset card, under `configs`, or in file
and directory names: data/train-00000-of-00003.parquet, test/rows.jsonl. Both are interpreted as the
`datasets` library does, so that a model is not trained on its test data.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

TRAINING = frozenset({"train", "training"})
OTHERS = frozenset({"validation", "valid", "val", "dev", "test", "testing", "eval", "evaluation"})
_BETWEEN_WORDS = re.compile(r"[-._ 0-9]+")
# Part numbers, and characters with a special meaning in patterns.
_VARIABLE = re.compile(r"[0-9]+|[][*?,&#=]")


def training_files(files: Sequence[str], configs: object) -> list[str]:
    """Return the files of the training split; empty if all belong to other splits.

    `configs` is the value of that key in the dataset card's metadata, if any.
    """
    splits = _splits_in_card(files, configs) or {file: _is_training(file) for file in files}
    # If no split is called train, the files outside any split are the training data.
    return [file for file in files if splits.get(file, False)] or [
        file for file in files if splits.get(file, False) is None
    ]


def as_patterns(chosen: Sequence[str], files: Sequence[str]) -> list[str]:
    """Return patterns for the chosen files: one for all parts if it matches no other file."""
    others = set(files) - set(chosen)
    patterns: dict[str, bool] = {}
    found: dict[str, None] = {}
    for file in chosen:
        pattern = _VARIABLE.sub("*", file)
        if pattern not in patterns:
            patterns[pattern] = not any(fnmatchcase(other, pattern) for other in others)
        found[pattern if patterns[pattern] else file] = None
    return list(found)


def _is_training(name: str) -> bool | None:
    """Return whether a path or split name indicates training data; None if it is unclear."""
    for part in name.lower().split("/"):
        words = frozenset(_BETWEEN_WORDS.split(part))
        if words & TRAINING:
            return True
        if words & OTHERS:
            return False
    return None


def _splits_in_card(files: Sequence[str], configs: object) -> dict[str, bool | None]:
    """Classify the files in the dataset card's default configuration, or else in all of them."""
    found: dict[str, bool | None] = {}
    all_configs = [each for each in _listed(configs) if isinstance(each, dict)]
    default = [
        each for each in all_configs if each.get("default") or each.get("config_name") == "default"
    ]
    for config in default or all_configs:
        folder = str(config.get("data_dir") or "").removeprefix("./").strip("/")
        for split, pattern in _data_files(config.get("data_files", {"": "**"})):
            place = f"{folder}/{pattern}" if folder else pattern.removeprefix("./")
            for file in files:
                if _matches(file, place):
                    found[file] = _is_training(split or file.removeprefix(folder))
    return found


def _data_files(entry: object) -> Iterator[tuple[str, str]]:
    """Yield (split, pattern) from `data_files`: a pattern, a list, or one of them per split."""
    match entry:
        case str():
            yield "train", entry
        case {"split": split, "path": paths}:
            yield from ((str(split), str(each)) for each in _listed(paths))
        case Mapping():
            for split, paths in entry.items():
                yield from ((str(split), str(each)) for each in _listed(paths))
        case list():
            for each in entry:
                yield from _data_files(each)


def _listed(paths: object) -> list[object]:
    return paths if isinstance(paths, list) else [paths]


def _matches(file: str, pattern: str) -> bool:
    """Match as a shell does: only ** crosses directories."""
    if "**" in pattern:
        return fnmatchcase(file, pattern) or fnmatchcase(file, pattern.replace("**/", ""))
    return file.count("/") == pattern.count("/") and fnmatchcase(file, pattern)
