"""The results as Markdown tables. A later result replaces an earlier one of the same case."""

from collections.abc import Callable, Mapping

from benchmarks.federated.results import Result, Results
from benchmarks.federated.table import markdown

Columns = Mapping[str, Callable[[Result], object]]


def _spread(figure: Mapping[str, float] | None, digits: int = 0, unit: float = 1) -> str:
    if figure is None:
        return "none"
    return f"{figure['median'] / unit:,.{digits}f} ({figure['max'] / unit:,.{digits}f})"


def _seconds(value: float | None) -> str:
    return "timed out" if value is None else f"{value:.0f}"


def _share(result: Result, name: str) -> str:
    published = result["deltas"]["published"]
    return f"{100 * result['deltas'][name] / published:.0f}" if published else "none"


def _roots(result: Result) -> str:
    behind = f", {result['members_behind']} behind" if result["members_behind"] else ""
    return ("equal" if result["equal_roots"] else "different") + behind


def _kinds(cost: Result) -> str:
    rates = {
        name.partition(".")[2]: figure["median"] / 1e3
        for name, figure in cost.items()
        if name.startswith("sent_per_s.") and figure
    }
    largest = sorted(rates, key=lambda kind: -rates[kind])
    return ", ".join(f"{kind} {rates[kind]:.1f}" for kind in largest if rates[kind] >= 0.05)


SIZE: Columns = {"Members": lambda r: r["members"], "Round, s": lambda r: f"{r['round_s']:g}"}
HEALTH: Columns = {
    "Longest gap, s (intervals)": lambda r: (
        f"{r['longest_gap_s']:.0f} ({r['longest_gap_intervals']:.1f})"
    ),
    "Roots": _roots,
    "Live peers suspected / declared dead": lambda r: (
        f"{r['false_suspicions']} / {r['false_deaths']}"
    ),
    "Exits": lambda r: len(r["exited"]),
}
PROGRESS: Columns = {
    "Seconds": lambda r: f"{r['seconds']:.0f}",
    "Checkpoints (expected)": lambda r: f"{r['checkpoints']} ({r['expected_checkpoints']:.0f})",
    "Deltas committed / expired, %": lambda r: f"{_share(r, 'committed')} / {_share(r, 'expired')}",
    "Distance to the target": lambda r: f"{r['distance']:.3f}",
}
COST: Columns = {
    "Role": lambda r: r["role"],
    "CPU, % of a core": lambda r: _spread(r["cpu_percent"], 1),
    "RSS, MiB": lambda r: _spread(r["rss_mib"]),
    "PSS, MiB": lambda r: _spread(r["pss_mib"]),
    "Received, kB/s": lambda r: _spread(r["received_per_s"], 1, 1e3),
    "Sent, kB/s": lambda r: _spread(r["sent_per_s"], 1, 1e3),
    "Sent by kind, kB/s": _kinds,
}
GROW: Columns = {
    "Joined / started": lambda r: f"{r['joined']} / {r['started']}",
    "Until all had joined, s": lambda r: _seconds(r["all_joined_s"]),
    "One join, s": lambda r: _spread(r["join_s"]),
}
STARVE: Columns = {
    "Run": lambda r: r["run"],
    "Starved, s": lambda r: f"{r['starved_s']:g}",
    "CPU meanwhile, % of a core": lambda r: _spread(r["starved_cpu_percent"], 2),
    "Checkpoints meanwhile": lambda r: r["checkpoints_while_starved"],
    "Until the next checkpoint, s": lambda r: _seconds(r["resumed_s"]),
    "Until all had it, s": lambda r: _seconds(r["held_by_all_s"]),
}
CHURN: Columns = {
    "Seconds": PROGRESS["Seconds"],
    "Killed / joined": lambda r: f"{r['killed']} / {r['joined']}",
    "First detection, s": lambda r: _spread(r["first_detection_s"]),
    "Each member's detection, s": lambda r: _spread(r["detection_s"]),
    "Never detected": lambda r: r["never_detected"],
}


def table(results: Results) -> str:
    """Return the tables of all phases that have results."""

    def latest(phase: str) -> list[Result]:
        cases = {(r["members"], r["round_s"], r.get("run")): r for r in results.find(phase=phase)}
        return [cases[key] for key in sorted(cases)]

    costs = [
        each | each[role] | {"role": role}
        for each in latest("measure")
        for role in ("member", "validator")
        if each[role]["cpu_percent"]
    ]
    sections = [
        ("Steady training:", {**PROGRESS, **HEALTH}, latest("measure")),
        ("The cost of one daemon, as the median (maximum) over its role:", COST, costs),
        ("Many members join with one invitation:", {**GROW, **HEALTH}, latest("grow")),
        ("All daemons are starved of CPU:", {**STARVE, **HEALTH}, latest("starve")),
        ("A tenth of the members is killed and replaced:", {**CHURN, **HEALTH}, latest("churn")),
    ]
    parts = []
    for title, own, rows in sections:
        columns = {**SIZE, **own}
        if rows:
            lines = ([str(cell(row)) for cell in columns.values()] for row in rows)
            parts += [title, markdown([*columns], lines)]
    machines = {
        f"{len(row['cores'])} core(s) of {row['cpu']}" for _, _, rows in sections for row in rows
    }
    if not machines:
        return "No results have been recorded."
    return "\n\n".join([*parts, f"Measured on {'; '.join(sorted(machines))}."])
