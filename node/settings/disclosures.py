"""Everything that a member discloses, by privacy mode. Anything else stays on its machine.

Each entry names the fields that carry it, as `CHANNEL.PATH`:

    status    the status that other members read (proto/inspect.proto)
    header    the signed header of a delta (gossip/delta.py)
    genesis   genesis.json
    config    the keys that Shoal adds to the model's configuration
    ledger    the operations that it submits to consensus
    card      the model card, besides the status that it is built from

The code that fills a channel leaves out or refuses a field that is not declared here, so a new
field is private until it gets an entry. `shoal join` prints the list. docs/reference/privacy.md has
it as a table, which a test compares with `disclosure_table`.
"""

from collections.abc import Iterable, Iterator, Mapping
from enum import Flag, auto
from functools import cached_property
from typing import NamedTuple

from shoal.training.privacy.settings import Privacy
from shoal.training.scores import RARE_BELOW


class Mode(Flag):
    """One or more privacy modes."""

    PLAIN = auto()
    DP = auto()
    SECURE = auto()
    BOTH = auto()

    @classmethod
    def of(cls, privacy: Privacy | None) -> Mode:
        """Return the mode of a mesh."""
        if privacy is None:
            return cls.PLAIN
        if not privacy.has_budget:
            return cls.SECURE
        return cls.BOTH if privacy.secure_aggregation else cls.DP


WITH_DP, WITHOUT_DP = Mode.DP | Mode.BOTH, Mode.PLAIN | Mode.SECURE
ALWAYS = WITH_DP | WITHOUT_DP
SHARE_METRICS, WEIGHTED, SUM_METRICS = (
    "policy.share_metrics",
    "privacy.weighted",
    "privacy.sum_metrics",
)


class Disclosure(NamedTuple):
    """One kind of information. It is disclosed in `modes`, if all settings in `needs` are true.

    `fields` maps the start of a path to the names that complete it, separated by spaces.
    """

    name: str
    details: str
    modes: Mode
    fields: Mapping[str, str] = {}
    needs: tuple[str, ...] = ()

    @property
    def paths(self) -> Iterator[str]:
        """The full paths of its fields."""
        return (f"{at}.{name}" for at, names in self.fields.items() for name in names.split())


_METRIC = "name value"
_VALIDATION = "height full count generated members is_private secure_sum by_data_size partial"

DISCLOSURES = (
    Disclosure(
        "node and connections",
        "name, id, address, version, traffic and consensus state",
        ALWAYS,
        {
            "status": "node node_id mesh_id version uptime_seconds address role rejected "
            "sent_bytes received_bytes resident_memory_bytes mesh_parameters decided_parameters "
            "archived_heights carried_connections reached_through retention",
            "status.harms": "node_id name suspended objections needed restore_height is_undone",
            "status.differences": "node_id name reports cost",
            "status.restore": "number source height collapse_objections is_initial",
            "status.event_loop": "lag_p50_ms lag_p99_ms lag_max_ms",
            "status.evicted": "node_id why",
            "status.gossip": "pending_deltas missing_deltas bits_per_kept_value "
            "compression_vs_fp32 alpha kept_per_chunk weight applied_deltas late_deltas fetches "
            "tokens",
            "status.consensus": "epoch view view_active last_executed low_watermark validators "
            "quorum byzantine_tolerance members pending_operations commit_seconds epoch_digest "
            "invitation_floor may_validate inbox commit_interval_seconds members_left",
            "status.checkpoints": "height round root signatures view deltas tokens record "
            "materialised signers mesh_rounds",
            "status.peers": "node_id address state round_trip_ms sent_bytes received_bytes "
            "last_sequence validator committed_height liveness why heard_seconds silent_seconds "
            "deadline_ms timeout_seconds accusers incarnation pending_deltas through join_address "
            "may_vote name",
            "header": "mesh_id sender sequence height frame_bytes frame_sha256",
            "genesis.founders": "id address share_permille",
        },
    ),
    Disclosure(
        "training progress",
        "state, device, step size and speed",
        ALWAYS,
        {
            "status.training": "state device parameters round max_rounds local_steps "
            "tokens_per_second tokens computing_share steps rounds_per_checkpoint round_steps "
            "by_program unit waiting_for continued_without strategy mesh_rounds sum_awaits",
            "status.run": "tokens length done rounds seconds_left checkpoint_seconds epochs "
            "stage_start",
            "status.validation": "stage mesh_members absent_members",
            # Alone, it tells the others not to wait for this node's scores.
            "status.masked_score": "root",
            "header": "steps tokens",
        },
    ),
    Disclosure(
        "the model",
        "task, tokenizer, recipe, origin and checkpoints",
        ALWAYS,
        {
            "genesis": "format name schema model parameters founders anchor_root tokenizer lora "
            "privacy access recipe builtin_text frozen_tensors constant_tensors state_tensors "
            "origin",
            # Unless another entry says otherwise, this is a constant.
            "genesis.founders": "shard_tokens",
            "config": "shoal_kind shoal_task shoal_by_programs shoal_submodels "
            "shoal_adapter_scales shoal_untied shoal_local shoal_no_model shoal_multimodal "
            "shoal_base_size shoal_positive",
        },
    ),
    Disclosure(
        "label names",
        "from `--labels`, or else from the initial members' data",
        ALWAYS,
        {"config": "id2label label2id", "card": "labels"},
    ),
    Disclosure("each update", "without noise", Mode.PLAIN),
    Disclosure("each noisy update", "covered by epsilon", Mode.DP),
    Disclosure("masked updates", "only their sums can be read", Mode.SECURE | Mode.BOTH),
    Disclosure(
        "a check of each update",
        "in exact rounds of a large model, the rough size of its weight and of its largest values, "
        "and a blurred sketch, which shows its length and its cosine with any direction",
        Mode.SECURE | Mode.BOTH,
    ),
    Disclosure(
        "epsilon spent",
        "with the planned batch size, it reveals the record count to within 25%",
        WITH_DP,
        {
            "status.privacy": "epsilon epsilon_limit delta steps_left rounds_left done",
            "header": "spent",
        },
    ),
    Disclosure(
        "dataset size",
        "exact",
        Mode.PLAIN,
        {"genesis": "exact_sizes", "card": "sizes"},
    ),
    Disclosure(
        "mean dataset size",
        "of the initial members, to two digits, in a run of fixed length",
        Mode.SECURE,
        {"genesis": "mean_size"},
    ),
    Disclosure(
        "rough dataset size",
        "in a job that trains a built-in task or a language model, to within a factor of two",
        Mode.SECURE,
        {"genesis": "rough_sizes"},
        needs=(WEIGHTED,),
    ),
    Disclosure(
        "masked dataset size",
        "with `delta-log`, rounded up by under 25%",
        Mode.SECURE,
        needs=(WEIGHTED,),
    ),
    Disclosure(
        "data statistics",
        "the initial members' language, their use of punctuation in words, and their label density "
        "or score mean and deviation, rounded",
        WITHOUT_DP,
        {
            "config": "shoal_language shoal_languages shoal_word_rule "
            "shoal_whole_words shoal_label_density shoal_score_mean shoal_score_deviation",
            "genesis.recipe": "batch head_step",
        },
    ),
    Disclosure(
        "dominant label",
        "if one label has most of the examples",
        Mode.PLAIN,
        {"status.training": "dominant_label"},
    ),
    Disclosure(
        "losses and metrics",
        "on training and validation data, and which members harm it or differ",
        Mode.PLAIN,
        {
            "ledger": "objections",
            "status": "best_height",
            # Other members wait for the scores of a node that reports `shard_tokens` here.
            "status.training": "loss residual_norm metrics_height shard_tokens",
            "status.training.trend": "now earlier seconds",
            "status.training.metrics": _METRIC,
            "status.run": "loss_before",
            "status.checkpoints": "held_out_loss stored",
            "status.peers": "strikes",
            "status.validation": f"{_VALIDATION} loss_drop",
            "status.validation.metrics": _METRIC,
            "status.scores": "height full count generated data_size basis",
            "status.scores.metrics": _METRIC,
            "status.scores.other_labels": "correct predicted references",
        },
        (SHARE_METRICS,),
    ),
    Disclosure(
        "objections",
        "that a member harms the model or differs, or that the model has collapsed; with DP, from "
        "noisy updates only",
        WITH_DP | Mode.SECURE,
        {"ledger": "objections"},
        (SHARE_METRICS,),
    ),
    Disclosure(
        "label counts",
        f"of labels with at least {RARE_BELOW} validation examples",
        Mode.PLAIN,
        {"status.scores.labels": "label correct predicted references"},
        (SHARE_METRICS,),
    ),
    Disclosure(
        "masked metrics",
        "of about ten checkpoints; only their names and sums can be read",
        Mode.SECURE,
        {
            "status.masked_score": "nonce heights names group masked",
            "status.masked_score.totals": "height full count generated basis",
            "status.masked_score.totals.metrics": _METRIC,
            "card.validation": _VALIDATION,
            "card.validation.metrics": _METRIC,
        },
        (SUM_METRICS, SHARE_METRICS),
    ),
    Disclosure(
        "the best checkpoint",
        "in a model that you export",
        WITHOUT_DP,
        {"card": "best_height"},
    ),
)


class Disclosed:
    """What one member of a mesh discloses. `path in disclosed` tests for a field."""

    def __init__(self, privacy: Privacy | None, *, share_metrics: bool = True) -> None:
        settings = {
            SHARE_METRICS: share_metrics,
            WEIGHTED: privacy is not None and privacy.weighted,
            SUM_METRICS: privacy is not None and privacy.sum_metrics,
        }
        mode = Mode.of(privacy)
        self.entries = [
            each
            for each in DISCLOSURES
            if mode in each.modes and all(map(settings.get, each.needs))
        ]

    @cached_property
    def paths(self) -> frozenset[str]:
        """The declared fields."""
        return frozenset(path for each in self.entries for path in each.paths)

    def __contains__(self, path: object) -> bool:
        return path in self.paths

    def require(self, channel: str, names: Iterable[str]) -> None:
        """Raise AssertionError for a field that cannot be left out, but is not declared."""
        if missing := sorted({f"{channel}.{name}" for name in names} - self.paths):
            raise AssertionError(f"{missing[0]} is not a declared disclosure in this privacy mode")


def disclosure_table() -> str:
    """Return the list as Markdown."""
    lines = ["| Disclosed | No privacy | DP | Secure aggregation | Both |", "|---|:-:|:-:|:-:|:-:|"]
    for each in DISCLOSURES:
        condition = f", with `{each.needs[0]}`" if each.needs else ""
        marks = "|".join(" ✓ " if mode in each.modes else " " for mode in Mode)
        lines.append(f"| {each.name.capitalize()}: {each.details}{condition} |{marks}|")
    return "\n".join(lines) + "\n"
