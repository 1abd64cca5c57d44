"""Which members link to each other, computed from the agreed member list and a seed.

Up to 16 members link to all others. Above that the graph is the union of degree/2 Hamiltonian
cycles, each a pseudo-random cycle through all members. It is connected because one cycle is,
regular because every cycle gives each member two links and no two cycles share one, and with
overwhelming probability an expander, so a message crosses it in about log(n) steps.

Protocols that sample neighbours from addresses which peers recommend can be poisoned: an attacker
recommends its own nodes until a victim links to no others. Here every member knows the whole
agreed list, so there are no recommendations.

Strategies that only mix with neighbours choose among named graphs; the simulator's mixing.py has
the weights of their edges.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from math import isqrt

FULL_MESH_MAX = 16
DEGREE = 8
DOMAIN = b"SHOAL-TOPOLOGY\x01"
GRAPHS = ("ring", "torus", "exponential", "random-regular", "complete")
# Each member's neighbours, ascending; symmetric, without links to oneself.
Graph = Mapping[bytes, tuple[bytes, ...]]


def is_large(members: int) -> bool:
    """Whether a mesh of this size is too large for all members to be neighbours."""
    return members > FULL_MESH_MAX


def neighbours(
    members: Collection[bytes], me: bytes, epoch_seed: bytes, degree: int = DEGREE
) -> tuple[bytes, ...]:
    """The ids that `me` links to, in ascending order; symmetric between members.

    Above 16 members each has `degree` links, rounded up to an even number, or one or two fewer if
    the mesh is too small for disjoint cycles.
    """
    if me not in members:
        return ()
    if not is_large(len(members)):
        return tuple(sorted({*members} - {me}))
    return _mesh_graph(frozenset(members), epoch_seed, degree + degree % 2)[me]


# A simulation asks once for each member.
@lru_cache(maxsize=4)
def _mesh_graph(members: frozenset[bytes], seed: bytes, degree: int) -> Graph:
    return graph("random-regular", members, seed, degree)


def graph(
    kind: str, members: Collection[bytes], seed: bytes = b"", degree: int = DEGREE
) -> dict[bytes, tuple[bytes, ...]]:
    """The graph of that name over the members in ascending order; connected, links mutual.

    ring: i +- 1. torus: the squarest grid with exactly n places, wrapped around; a ring if n is
    prime. exponential: i +- 2^k (Ying et al., 2021, both directions), so log2(n) steps cross it.
    random-regular: `degree` links each from disjoint cycles drawn by `seed`, an expander with
    overwhelming probability. complete: all. With too few members for its links, a graph is
    complete.
    """
    assert kind in GRAPHS, "a graph has one of the names of GRAPHS"
    everybody = sorted(set(members))
    count = len(everybody)
    if kind == "random-regular" and count > degree + 1:
        links = _links(everybody, seed, degree // 2)
    else:
        pairs = ((i, (i + step) % count) for step in _steps(kind, count) for i in range(count))
        links = {frozenset((everybody[i], everybody[j])) for i, j in pairs if i != j}
        if kind == "torus":
            links = _torus(everybody)
    linked: dict[bytes, set[bytes]] = {member: set() for member in everybody}
    for one, other in links:
        linked[one].add(other)
        linked[other].add(one)
    return {member: tuple(sorted(others)) for member, others in linked.items()}


def matching(members: Collection[bytes], seed: bytes, round: int) -> dict[bytes, bytes]:
    """Random disjoint pairs for one round, as a map both ways; an odd member is left out."""
    order = _shuffled(sorted(set(members)), seed, round)
    pairs = list(zip(order[::2], order[1::2], strict=False))
    return {a: b for pair in pairs for a, b in (pair, pair[::-1])}


def _steps(kind: str, count: int) -> Sequence[int]:
    if kind == "exponential":
        return [1 << power for power in range(max(1, (count - 1).bit_length()))]
    return [1] if kind in ("ring", "torus") else range(1, count)


def _torus(members: list[bytes]) -> set[frozenset[bytes]]:
    count = len(members)
    rows = max(rows for rows in range(1, isqrt(count) + 1) if count % rows == 0)
    columns = count // rows
    grid = [members[row * columns : (row + 1) * columns] for row in range(rows)]
    right = ((row[c], row[(c + 1) % columns]) for row in grid for c in range(columns))
    down = ((grid[r][c], grid[(r + 1) % rows][c]) for r in range(rows) for c in range(columns))
    return {frozenset(pair) for pair in (*right, *down) if pair[0] != pair[1]}


def _links(members: list[bytes], seed: bytes, cycles: int) -> set[frozenset[bytes]]:
    links: set[frozenset[bytes]] = set()
    for number in range(cycles):
        order = _disentangled(_shuffled(members, seed, number), links)
        links.update(frozenset(edge) for edge in pairwise([*order, order[0]]))
    return links


def _shuffled(members: list[bytes], seed: bytes, number: int) -> list[bytes]:
    """Shuffle by sorting by hash, which no change of a random generator can affect."""
    prefix = DOMAIN + len(seed).to_bytes(4, "big") + seed + number.to_bytes(4, "big")
    return sorted(members, key=lambda member: hashlib.sha256(prefix + member).digest())


def _disentangled(order: list[bytes], taken: set[frozenset[bytes]]) -> list[bytes]:
    """Change a cycle by 2-opt moves until it shares no edge with those taken: reversing the part
    between two edges replaces exactly these two."""
    # A reversal moves edges past the walk, so it goes round twice.
    for _ in range(2 * len(order)):
        order = order[1:] + order[:1]
        if frozenset((order[-1], order[0])) not in taken:
            continue
        for end in range(2, len(order) - 1):
            closing = frozenset((order[-1], order[end - 1]))
            inner = frozenset((order[0], order[end]))
            if closing not in taken and inner not in taken:
                order = order[:end][::-1] + order[end:]
                break
    return order
