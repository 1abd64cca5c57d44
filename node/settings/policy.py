"""A site's policy: the least protection that its operator accepts. No vote can weaken it.

The node checks it when it is created, when it joins and at each start. Functions raise UserError.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, fields
from typing import Any

from shoal.analysis.request import Limits
from shoal.consensus.ledger.admission import Approval
from shoal.node.common.errors import UserError
from shoal.node.settings.access import Access, approval_rule, is_public
from shoal.node.settings.disclosures import Disclosed
from shoal.node.settings.node_settings import PolicySettings, load_settings
from shoal.node.settings.presets import Preset, check_names, with_preset
from shoal.node.settings.toml_file import assignments
from shoal.tables.toml_text import toml_value
from shoal.training.errors import TrainingError
from shoal.training.privacy.settings import ALSO_SUMMED, EXAMPLES, NONE, Privacy

NO_PROTECTION = "none; the mesh has neither differential privacy nor secure aggregation"
# The keys of [privacy] that mean something only with differential privacy.
_OF_DP = frozenset({"epsilon", "delta", "clip", "lot", "steps", "full_batch"})
# The keys of a joiner's [privacy] that are not bounds, so that the mesh must have the same values.
_EXACT = ("clip", "lot", "steps", "full_batch", "weighted", "sum_metrics")
_ADMISSION = {
    Approval.NEVER: "any member can invite new members",
    Approval.LIMITED: "a member can invite a few nodes, and further ones need the validators' "
    "approval",
    Approval.ALWAYS: "each new member needs the validators' approval",
}


def require_policy(
    policy: PolicySettings,
    privacy: Privacy | None,
    access: Access | None = Access(),  # noqa: B008 - it is immutable
    *,
    of: str = "mesh",
) -> None:
    """Refuse a mesh or a job that protects less than the policy demands."""
    if shortfalls := [*_shortfalls(policy, privacy, access)]:
        raise UserError(
            f"this {of} is below this node's privacy policy: {'; '.join(shortfalls)}. Nothing "
            f"was sent; use a {of} with these protections, or relax the policy"
        )


def limits_of(policy: PolicySettings) -> Limits:
    """Return the site's disclosure control for analyses of tables."""
    return Limits(**policy.model_dump(include={each.name for each in fields(Limits)}))


def _shortfalls(
    policy: PolicySettings, privacy: Privacy | None, access: Access | None
) -> Iterator[str]:
    for name, limit in (("epsilon", policy.max_epsilon), ("delta", policy.max_delta)):
        if limit and not (privacy and privacy.has_budget):
            yield f"it has no differential privacy, but policy.max_{name} is {limit:g}"
        elif limit and (value := getattr(privacy, name)) > limit:
            yield f"its {name} is {value:g}, but policy.max_{name} is {limit:g}"
    if policy.secure_aggregation and not (privacy and privacy.secure_aggregation):
        yield "it has no secure aggregation, which policy.secure_aggregation requires"
    if policy.closed_mesh and is_public(access):
        yield "anyone can download its model, which policy.closed_mesh forbids"


def privacy_table(
    preset: Preset, flags: Mapping[str, object], origin: str = "--set"
) -> dict[str, Any]:
    """Return the [privacy] settings of a preset and of `--set`."""
    given = {name[8:]: each for name, each in flags.items() if name.startswith("privacy.")}
    table = {**preset.privacy, **given}
    check_names(f"{origin}: [privacy] ", table, asdict(Privacy()))
    return table


def with_minimum(preset: Preset, flags: Mapping[str, object]) -> dict[str, object]:
    """Return a joining node's flags, with its [privacy] settings turned into its policy."""
    table = privacy_table(preset, flags)
    values = {name: each for name, each in flags.items() if not name.startswith("privacy.")}
    has_dp = table.get("mode", EXAMPLES if _OF_DP & table.keys() else NONE) != NONE
    if not has_dp and (unused := sorted(_OF_DP & table.keys())):
        raise UserError(f'privacy.{unused[0]} has no effect with mode = "none"; remove one of them')
    try:
        # A joiner may ask for less than a whole mode, so each value is checked alone.
        for name in (
            table.keys() - {*ALSO_SUMMED, "full_batch"} - ({"mode"} if not has_dp else set())
        ):
            Privacy.from_json({name: table[name]})
    except TrainingError as error:
        raise UserError(f"[privacy] {error}") from None
    own = load_settings(None, with_preset(preset, {}, values)).policy
    epsilon = table.get("epsilon", Privacy().epsilon) if has_dp else 0
    for name, bound in (("max_epsilon", epsilon), ("max_delta", table.get("delta", 0))):
        if bound and not 0 < getattr(own, name) <= bound:
            values[f"policy.{name}"] = float(bound)
    if table.get("secure_aggregation"):
        values["policy.secure_aggregation"] = True
    if table.get("sum_metrics") is False:
        values["policy.share_metrics"] = False
    return values


def require_same_plan(table: Mapping[str, Any], privacy: Privacy | None) -> None:
    """Refuse a joiner's [privacy] settings that the mesh has fixed to other values."""
    fixed = asdict(privacy or Privacy())
    for name in table.keys() & _EXACT:
        # Any member may keep its own metrics out of a sum.
        if table[name] != fixed[name] and (name, table[name]) != ("sum_metrics", False):
            raise UserError(
                f"privacy.{name} is {toml_value(fixed[name])} for all members of this mesh, so "
                f"{toml_value(table[name])} would have no effect; remove it"
            )


def admission_text(access: Access | None, *, has_sums: bool) -> str:
    """Return who can join a mesh, as a sentence."""
    return _ADMISSION[approval_rule(access, has_sums=has_sums)]


def access_text(access: Access | None, privacy: Privacy | None) -> str:
    """Return who can download the model and who can join, as a sentence."""
    readers = "only members and holders of an invitation can download the model"
    if is_public(access):
        readers = "anyone who can reach a member's join port can download the model"
    has_sums = privacy is not None and privacy.secure_aggregation
    return f"{readers}; {admission_text(access, has_sums=has_sums)}"


def statement(
    policy: PolicySettings, privacy: Privacy | None, access: Access | None, protection: str
) -> list[str]:
    """Return the lines that tell an operator what a mesh protects and what a node will send."""
    disclosed = Disclosed(privacy, share_metrics=policy.share_metrics)
    changed = policy.model_dump(exclude_defaults=True, exclude={"budget_directory"})
    return [
        f"privacy: {protection or NO_PROTECTION}",
        f"access: {access_text(access, privacy)}",
        f"policy: {assignments(changed) or 'none; see [policy] in node.toml'}",
        "this node will disclose:",
        *(f"  - {each.name}: {each.details.replace('`', '')}" for each in disclosed.entries),
    ]
