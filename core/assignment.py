"""The assignment of keys to nodes for ``Client.spread``, as a pure function."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

#: The revision of a claim, its key and the ID of its node. So claims sort from the oldest to the newest.
Ownership: TypeAlias = tuple[int, str, int]
#: The nodes of a table spread this many buckets. They must all agree on this, and on ``bucket_of_row``.
TABLE_BUCKETS: Final = 256


class Candidate(NamedTuple):
    """A node that can be assigned keys."""

    name: str  # its hash breaks ties, so it should differ between blocks
    keys: frozenset[str]
    is_settled: bool


def bucket_of_row(row_key: bytes, buckets: int = TABLE_BUCKETS) -> str:
    """Return the name of the bucket of an encoded key."""
    return f"bucket-{int.from_bytes(blake2b(row_key, digest_size=4).digest()) % buckets}"


def assign(
    nodes: Mapping[int, Candidate], owners: Mapping[str, Ownership], declines: Mapping[str, Sequence[int]]
) -> dict[str, int]:
    """Return the node that should own each listed key, in no particular order.

    Keys that the same nodes list are divided among those nodes, in shares that differ by at most one. As
    few keys as possible leave their owners. There are two exceptions:

    - If one of these nodes is settled, the unsettled ones keep their keys, and get no share of the others.
    - A declined key stays with its owner, or else goes to a node that does not decline it. Its place in the
      shares stays vacant, so no other key moves.

    A release or a claim that follows the result does not change the result. So nodes that have read the
    owners at different times agree, and need no coordinator.

    Args:
        nodes: The nodes, by ID.
        owners: The claim of each key that has one. Its node need not be in ``nodes``.
        declines: The nodes that decline a key, for each key that has any. The earliest decline is first.
    """
    assignment: dict[str, int] = {}
    for keys, group in _groups(nodes):
        first_key = min(keys)
        group.sort(key=lambda node: (_hash(f"{nodes[node].name}/{first_key}"), node))
        settled = [node for node in group if nodes[node].is_settled]
        declined = declines.keys() & keys
        assignment |= _divide(keys - declined, len(declined), group, settled or group, owners)
        for key in declined:
            _, _, owner = owners.get(key, (0, key, None))
            if owner is not None and owner in group:  # if its own task fails, it releases the key itself
                assignment[key] = owner
            else:
                assignment[key] = _next_to_try(key, group, settled, declines[key])
    return assignment


def _groups(nodes: Mapping[int, Candidate]) -> list[tuple[frozenset[str], list[int]]]:
    """Return each largest set of keys that the same nodes list, with these nodes."""
    nodes_by_list: defaultdict[frozenset[str], list[int]] = defaultdict(list)
    for node, candidate in nodes.items():
        nodes_by_list[candidate.keys].append(node)
    groups: list[tuple[frozenset[str], list[int]]] = []
    for listed, listers in nodes_by_list.items():  # normally, all nodes have the same list
        parts = [(listed.difference(*(keys for keys, _ in groups)), listers)]
        for keys, group in groups:
            parts += [(keys & listed, group + listers), (keys - listed, group)]
        groups = [(keys, group) for keys, group in parts if keys]
    return groups


def _divide(
    keys: frozenset[str], vacancies: int, nodes: list[int], takers: list[int], owners: Mapping[str, Ownership]
) -> dict[str, int]:
    """Assign ``keys``, which all ``nodes`` list. Only the ``takers`` among them gain or lose any."""
    owned: dict[int, list[Ownership]] = {node: [] for node in nodes}
    for claim in filter(None, map(owners.get, keys)):
        _, _, owner = claim
        if owner in owned:
            owned[owner].append(claim)
    shares = {node: len(owned[node]) for node in nodes if node not in takers}
    smaller_share, remainder = divmod(len(keys) + vacancies - sum(shares.values()), len(takers))

    # The oldest claims stay. So when a decline ends, the key that has failed moves back, and no other one.
    # If the larger shares went to the nodes with the most keys, the first node to release its surplus would
    # lose its larger share, and one more key would move.
    ranking = [node for node in takers if len(owned[node]) > smaller_share]
    for node in ranking:
        owned[node].sort()
    ranking.sort(key=lambda node: owned[node][smaller_share])
    ranking += [node for node in takers if len(owned[node]) <= smaller_share]
    shares |= dict.fromkeys(takers, smaller_share) | dict.fromkeys(ranking[:remainder], smaller_share + 1)

    assignment = {key: node for node in nodes for _, key, _ in owned[node][: shares[node]]}
    unassigned = iter(sorted(keys.difference(assignment)))
    for node in takers:
        missing = max(0, shares[node] - len(owned[node]))
        assignment |= dict.fromkeys(islice(unassigned, missing), node)
    return assignment


def _next_to_try(key: str, nodes: list[int], settled: list[int], decliners: Sequence[int]) -> int:
    """Return the node for a declined key without an owner. If all nodes decline it, they take turns."""
    for preferred in (settled, nodes):
        if willing := [node for node in preferred if node not in decliners]:
            return willing[_hash(key) % len(willing)]
    return next(node for node in decliners if node in nodes)


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())
