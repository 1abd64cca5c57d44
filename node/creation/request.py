"""What a user asks for when creating a mesh."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.settings.access import Access
from shoal.node.settings.node_settings import Settings, TrainSettings, load_settings, setting_names
from shoal.node.settings.policy import privacy_table
from shoal.node.settings.presets import Preset, check_names, load_preset, with_preset
from shoal.recipe.recipe import Recipe
from shoal.recipe.strategy import FIELDS as STRATEGY_FIELDS
from shoal.training.errors import TrainingError
from shoal.training.privacy.settings import Privacy

PORT = 7400


@dataclass(frozen=True)
class MeshRequest:
    """The options of `shoal init`, whose help describes them. Properties raise UserError."""

    directory: Path
    nodes: int = 1
    host: str | None = None
    port: int = PORT
    # Each node's port, if they are not consecutive.
    ports: Sequence[int] = ()
    data: str = "builtin"
    # The dataset that --partition has split into `data`.
    whole_data: str = ""
    # A file, a directory or hub:NAME, or a configuration itself.
    model: Path | Mapping[str, Any] | None = None
    task: str | None = None
    lora: bool = False
    labels: Sequence[str] = ()
    layers: int | None = None
    language: str = ""
    seed: int = 0
    budget: str | None = None
    preset: Preset = field(default_factory=Preset)
    # Settings by dotted name, which override the preset.
    flags: Mapping[str, object] = field(default_factory=dict)
    # Where the settings come from, for error messages.
    origin: str = "--set"

    @property
    def directories(self) -> list[Path]:
        """The directory of each node."""
        return [self.directory / f"node{index}" for index in range(self.nodes)]

    @property
    def mesh(self) -> dict[str, Any]:
        """The mesh parameters that the user set."""
        return {**self.preset.mesh, **self._flags_of("mesh")}

    @property
    def _recipe_table(self) -> dict[str, Any]:
        table = {**self.preset.recipe, **self._flags_of("recipe")}
        check_names(f"{self.origin}: [recipe] ", table, asdict(Recipe()))
        return table

    @property
    def recipe(self) -> dict[str, Any]:
        """The fields of the recipe that the user set, except those of `strategy`."""
        return {name: it for name, it in self._recipe_table.items() if name not in STRATEGY_FIELDS}

    @property
    def strategy(self) -> dict[str, Any]:
        """The fields of the recipe that the user set to choose a strategy (recipe/strategy.py)."""
        table = {name: it for name, it in self._recipe_table.items() if name in STRATEGY_FIELDS}
        if options := self._flags_of("strategy"):
            table["strategy_options"] = {**table.get("strategy_options", {}), **options}
        return table

    @property
    def privacy_table(self) -> dict[str, Any]:
        """The privacy settings that the user set."""
        return privacy_table(self.preset, self.flags, self.origin)

    @cached_property
    def access(self) -> Access:
        """Who may download the model and join the mesh."""
        table = {**self.preset.access, **self._flags_of("access")}
        check_names(f"{self.origin}: [access] ", table, asdict(Access()))
        try:
            return Access.from_json(table)
        except ValueError as error:
            raise UserError(f"{self.origin}: {error}") from None

    @cached_property
    def privacy(self) -> Privacy | None:
        """The privacy settings with their defaults, or None."""
        if not (table := self.privacy_table):
            return None
        if self.mesh.get("evict_harmful"):
            raise UserError(
                f"{self.origin}: [mesh] evict_harmful cannot be combined with [privacy], because "
                "the votes would depend on private data; remove one of the two"
            )
        try:
            return Privacy.from_json(table)
        except TrainingError as error:
            raise UserError(f"{self.origin}: [privacy] {error}") from None

    @property
    def dp(self) -> Privacy | None:
        """The privacy settings, if they include differential privacy."""
        return self.privacy if self.privacy and self.privacy.has_budget else None

    @cached_property
    def node_flags(self) -> dict[str, object]:
        """The flags that belong in node.toml."""
        shared = ("mesh.", "privacy.", "access.", "recipe.", "strategy.")
        flags = {name: value for name, value in self.flags.items() if not name.startswith(shared)}
        check_names("--set ", flags, setting_names())
        return flags

    @cached_property
    def settings(self) -> Settings:
        """The nodes' settings before any default is derived from the model."""
        return load_settings(None, with_preset(self.preset, {}, self.node_flags))

    @property
    def train(self) -> TrainSettings:
        """Their [train] table."""
        return self.settings.train

    def _flags_of(self, table: str) -> dict[str, Any]:
        parts = ((name.partition("."), value) for name, value in self.flags.items())
        return {key: value for (first, _, key), value in parts if first == table}


def request_with(
    directory: Path,
    *,
    model: str | Path | None = None,
    labels: str | Sequence[str] = "",
    epochs: float | None = None,
    recipe: str | None = None,
    strategy: str | None = None,
    rounds: int | None = None,
    preset: str | Path | None = None,
    settings: Mapping[str, object] | None = None,
    **fields: Any,
) -> MeshRequest:
    """Build a request from the options of `shoal init`, by their names; raises UserError."""
    flags = dict(settings or {})
    flags |= {} if epochs is None else {"mesh.ends": epochs > 0, "mesh.epochs": epochs}
    flags |= {} if recipe is None else {"recipe.name": recipe}
    flags |= {} if strategy is None else {"recipe.strategy": strategy}
    flags |= {} if rounds is None else {"mesh.rounds": rounds}
    names = labels.split(",") if isinstance(labels, str) else labels
    return MeshRequest(
        directory,
        model=None if model is None else Path(model),
        labels=[*filter(None, map(str.strip, names))],
        preset=load_preset(None if preset is None else Path(preset)),
        origin=str(preset or "--set"),
        flags=flags,
        **fields,
    )
