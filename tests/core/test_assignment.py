"""The properties of the assignment of keys to nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from itertools import combinations

from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.assignment import Candidate, Ownership, assign

KEYS = st.lists(st.sampled_from("abcdefghijklmnopq"), unique=True)
NODES = st.lists(st.integers(1, 6), unique=True, min_size=1)
OWNERS = st.dictionaries(st.sampled_from("abcdefghijklmnopq"), st.integers(1, 6))
EQUAL_LISTS = st.builds(dict.fromkeys, NODES, KEYS)
ANY_LISTS = EQUAL_LISTS | st.dictionaries(st.integers(1, 6), KEYS)
DECLINES = st.dictionaries(st.sampled_from("abcdef"), NODES)


def candidates(nodes: dict[int, list[str]], settled: Container[int] = ()) -> dict[int, Candidate]:
    return {node: Candidate(str(node), frozenset(keys), node in settled) for node, keys in nodes.items()}


def claims(owners: dict[str, int], revision: int = 1) -> dict[str, Ownership]:
    return {key: (revision, key, node) for key, node in owners.items()}


def divide(nodes: dict[int, list[str]], owners: dict[str, int]) -> dict[str, int]:
    return assign(candidates(nodes), claims(owners), {})


@settings(max_examples=50)
@given(ANY_LISTS, OWNERS)
def test_each_listed_key_goes_to_a_node_that_lists_it(
    nodes: dict[int, list[str]], owners: dict[str, int]
) -> None:
    assignment = divide(nodes, owners)
    assert assignment.keys() == {key for keys in nodes.values() for key in keys}
    assert all(key in nodes[node] for key, node in assignment.items())
    assert assignment == divide(dict(reversed(nodes.items())), owners)


@settings(max_examples=50)
@given(NODES, KEYS, OWNERS)
def test_shares_are_even_after_the_fewest_moves(
    nodes: list[int], keys: list[str], owners: dict[str, int]
) -> None:
    assignment = divide(dict.fromkeys(nodes, keys), owners)
    share, remainder = divmod(len(keys), len(nodes))
    shares = Counter(assignment.values())
    assert {shares[node] for node in nodes} <= {share, share + 1}
    owned = Counter(owners.get(key) for key in keys)
    most_that_can_stay = max(
        sum(min(owned[node], share + (node in larger)) for node in nodes)
        for larger in combinations(nodes, remainder)
    )
    assert sum(owners.get(key) == node for key, node in assignment.items()) == most_that_can_stay


@settings(max_examples=50)
@given(st.builds(candidates, ANY_LISTS, st.sets(st.integers(1, 6))), OWNERS, DECLINES, st.data())
def test_releases_and_claims_in_any_order_keep_the_assignment(
    nodes: dict[int, Candidate], owners: dict[str, int], declines: dict[str, list[int]], data: st.DataObject
) -> None:
    claimed = claims(owners)
    assignment = assign(nodes, claimed, declines)
    revision = 1
    while misplaced := sorted(key for key in owners | assignment if owners.get(key) != assignment.get(key)):
        key = data.draw(st.sampled_from(misplaced))
        revision += 1
        if key in owners:
            del owners[key], claimed[key]
        else:
            owners[key] = assignment[key]
            claimed[key] = (revision, key, assignment[key])
        assert assign(nodes, claimed, declines) == assignment


@settings(max_examples=50)
@given(NODES, KEYS, OWNERS)
def test_unsettled_nodes_neither_gain_nor_lose_keys(
    nodes: list[int], keys: list[str], owners: dict[str, int]
) -> None:
    assignment = assign(candidates(dict.fromkeys(nodes, keys), settled=nodes[::2]), claims(owners), {})
    for unsettled in nodes[1::2]:
        assert all((assignment[key] == unsettled) == (owners.get(key) == unsettled) for key in keys)


@settings(max_examples=50)
@given(NODES, KEYS.filter(bool), OWNERS, st.integers(1, 4))
def test_declines_and_their_end_move_no_other_key(
    nodes: list[int], keys: list[str], owners: dict[str, int], count: int
) -> None:
    lists = dict.fromkeys(nodes, keys)
    others = divide(lists, owners)
    declines = {key: [others.pop(key)] for key in keys[:count]}
    during = assign(candidates(lists), claims(others), declines)
    assert len(nodes) == 1 or all(during[key] not in declines[key] for key in declines)
    after = assign(candidates(lists), claims(during, revision=2) | claims(others), {})
    assert others.items() <= during.items() & after.items()


def test_declined_key_goes_to_a_settled_node_then_to_any_and_then_to_the_earliest_decliner() -> None:
    nodes = candidates({node: ["a"] for node in (1, 2, 3)}, settled=(1, 2))
    for decliners, expected in (([1], 2), ([2], 1), ([2, 1], 3), ([2, 1, 3], 2)):
        assert assign(nodes, {}, {"a": decliners}) == {"a": expected}


def test_singletons_do_not_share_one_node() -> None:
    owners = Counter(divide({node: [key] for node in range(3)}, {})[key] for key in map(str, range(300)))
    assert all(70 < owners[node] < 130 for node in range(3))


def test_sixth_node_takes_a_sixth_while_the_others_release_one_after_another() -> None:
    keys = [str(number) for number in range(1000)]
    before = divide(dict.fromkeys(range(5), keys), {})
    six_nodes = dict.fromkeys(range(6), keys)
    after = divide(six_nodes, before)
    assert [node for key, node in after.items() if node != before[key]] == [5] * 166
    for last_to_release in range(5):
        owners = {key: node for key, node in before.items() if node > last_to_release or node == after[key]}
        assert divide(six_nodes, owners) == after
