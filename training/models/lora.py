"""The settings of low-rank adapters (LoRA), and the files of the base model that they change.

Source: Hu et al., LoRA (2021).
"""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

from shoal.training.errors import TrainingError

RANK_MAX = 4096
ALPHA_MAX = 65536
TARGETS_MAX = 1024
LAYERS_MAX = 1024
BASE_FILES_MAX = 256
USUAL_ADAPTERS = {"rank": 8, "alpha": 16}
WHOLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
SHARDS = "model-*-of-*.safetensors"
_OPTIONAL = {"layers", "modules_to_save"}
_FILE = re.compile(r"model(-\d{5}-of-\d{5})?\.safetensors|model\.safetensors\.index\.json")
_MODULE = re.compile(r"[A-Za-z0-9_.]{1,200}")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.\-/]{0,199}")
_SHA256 = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Lora:
    """The configuration of the adapters, and the identity of their base model."""

    rank: int
    # The output of an adapter is scaled by alpha / rank.
    alpha: int
    # Modules of the base that get an adapter, by the end of their names.
    target_modules: list[str]
    # The public name of the base model.
    base: str
    # SHA-256 in hex of the base's files, by name.
    base_files: dict[str, str]
    # The numbers of the hidden layers with adapters, ascending; None for all.
    layers: list[int] | None = None
    # The full names of modules that are trained fully, such as a classifier's head.
    modules_to_save: list[str] | None = None

    @classmethod
    def from_json(cls, content: object) -> Self:
        """Parse untrusted JSON; raises TrainingError."""
        names = cls.__dataclass_fields__.keys() - _OPTIONAL
        if not isinstance(content, Mapping) or content.keys() - _OPTIONAL != names:
            raise TrainingError(
                f"the LoRA settings must have exactly the keys {', '.join(sorted(names))}"
            )
        for name, most in (("rank", RANK_MAX), ("alpha", ALPHA_MAX)):
            if type(content[name]) is not int or not 1 <= content[name] <= most:
                raise TrainingError(f"{name} must be a whole number from 1 to {most}")
        targets, base, files = (content[name] for name in ("target_modules", "base", "base_files"))
        if not isinstance(targets, list) or not 1 <= len(targets) <= TARGETS_MAX:
            raise TrainingError("target_modules must be a list like ['q_proj', 'v_proj']")
        for name in ("target_modules", "modules_to_save"):
            if not _are_modules(content.get(name, [])):
                raise TrainingError(f"{name} must be a list of module names")
        if not isinstance(base, str) or not _NAME.fullmatch(base):
            raise TrainingError("lora.base must be a model name made of letters, digits and _.-/")
        if not isinstance(files, dict) or not 1 <= len(files) <= BASE_FILES_MAX:
            raise TrainingError("lora.base_files must list the weight files of the base model")
        for file, digest in files.items():
            if not _FILE.fullmatch(file) or not isinstance(digest, str):
                raise TrainingError(
                    "lora.base_files may list only the base model's safetensors files"
                )
            if not _SHA256.fullmatch(digest):
                raise TrainingError("lora.base_files must hold a SHA-256 in hex for each file")
        if "layers" in content:
            _require_layers(content["layers"])
        return cls(**content)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON that `from_json` reads."""
        return {name: value for name, value in asdict(self).items() if value is not None}


def _are_modules(names: object) -> bool:
    return isinstance(names, list) and all(
        isinstance(each, str) and _MODULE.fullmatch(each) for each in names
    )


def _require_layers(layers: object) -> None:
    if not isinstance(layers, list) or not 1 <= len(layers) <= LAYERS_MAX:
        raise TrainingError("lora.layers must be a list like [22, 23]")
    if any(type(each) is not int or not 0 <= each < LAYERS_MAX for each in layers):
        raise TrainingError(f"lora.layers must be numbers from 0 to {LAYERS_MAX - 1}")
    if layers != sorted(set(layers)):
        raise TrainingError("lora.layers must be in ascending order")


def last_layers(count: int, share: float) -> list[int]:
    """Return the numbers of the top `share` of `count` layers, at least one."""
    return [*range(count - max(1, round(share * count)), count)]


def base_files(directory: Path) -> dict[str, str]:
    """Return the SHA-256 in hex of a model's weight files, by name.

    Raises TrainingError if there are none or they cannot be read.
    """
    whole = [directory / WHOLE]
    paths = whole if whole[0].is_file() else [*directory.glob(INDEX), *directory.glob(SHARDS)]
    if not paths:
        raise TrainingError(
            f"{directory}: {WHOLE} is missing; specify the directory of a pretrained model"
        )
    digests = {}
    try:
        for path in sorted(paths):
            with path.open("rb") as file:
                digests[path.name] = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise TrainingError(f"{error.filename}: {error.strerror}") from None
    return digests


def require_base(lora: Lora, directory: str | None, *, named: str = "with --base") -> Path:
    """Return the directory if it holds the mesh's base model; otherwise raise TrainingError.

    `named` tells the user how to specify the directory, for the error message.
    """
    if directory is None:
        raise TrainingError(
            f"these adapters need their base model {lora.base}; specify its directory {named}"
        )
    found = base_files(Path(directory))
    for name in sorted(found.keys() | lora.base_files.keys()):
        here, agreed = (files.get(name, "none") for files in (found, lora.base_files))
        if here != agreed:
            raise TrainingError(
                f"{directory} is not this mesh's base model, {lora.base}: SHA-256 of {name} is "
                f"{here}, but the mesh expects {agreed}; use the same files as the other members"
            )
    return Path(directory)
