"""Finds the base model that a checkpoint of adapters needs. Does not import torch."""

from pathlib import Path

from shoal.node.common.errors import DamagedError, PeerError
from shoal.node.settings.node_settings import CONFIG_NAME, Settings, load_settings
from shoal.node.storage.genesis import parse_document
from shoal.training.lora import Lora
from shoal.training.models.config import ADAPTER_CONFIG, ADAPTER_WEIGHTS


def no_checkpoint(directory: Path, error: Exception) -> DamagedError:
    """The error for a directory that is not one."""
    return DamagedError(f"{directory} cannot be read as a checkpoint: {error}")


def adapters_of(directory: Path) -> Lora | None:
    """Return a checkpoint's LoRA settings, if it has adapters; raises DamagedError."""
    if not any((directory / name).exists() for name in (ADAPTER_CONFIG, ADAPTER_WEIGHTS)):
        return None
    try:
        return parse_document((directory / "genesis.json").read_bytes()).lora
    except (OSError, PeerError) as error:
        raise no_checkpoint(directory, error) from None


def own_base(directory: Path, named: Path | None) -> Path | None:
    """Return the given base model, or else the one in the settings of the directory's node, or
    None.
    """
    if named is not None:
        return named
    settings = own_settings(directory)
    return Path(settings.train.base) if settings and settings.train.base else None


def own_settings(directory: Path) -> Settings | None:
    """Return the settings of a node directory, or of the node that a checkpoint belongs to."""
    place = directory.resolve()
    # The files in a checkpoint come from other members, so a node.toml among them does not count.
    candidates = (place, place.parent.parent)[(place / "genesis.json").exists() :]
    nodes = (each for each in candidates if (each / CONFIG_NAME).exists())
    return next(map(load_settings, nodes), None)
