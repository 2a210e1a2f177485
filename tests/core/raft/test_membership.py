"""Configuration changes and quorums, checked exhaustively against naive models of the paper's definitions."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import chain, combinations, product

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tercet.core.raft import (
    Change,
    ChangeKind,
    ConfChange,
    Configuration,
    TransitionKind,
    configuration_of,
    encode_conf_change,
)
from tercet.core.raft.membership import (
    ImpossibleChange,
    apply_change,
    apply_simple_change,
    configuration_in,
    decode_change,
    enter_joint,
    leave_joint,
    meta_of,
    voters_changed,
)
from tercet.core.raft.quorum import VoteResult, reached, vote_result
from tercet.core.raft.rejections import RULES

ADD, REMOVE, LEARN = ChangeKind.ADD_VOTER, ChangeKind.REMOVE, ChangeKind.ADD_LEARNER
IDS = (1, 2, 3, 4, 5)


def subsets(ids: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
    return chain.from_iterable(combinations(ids, size) for size in range(len(ids) + 1))


#: Every simple and joint configuration of up to five voters, without learners.
ALL_CONFIGURATIONS = [
    configuration_of(voters, outgoing) for voters in subsets(IDS) for outgoing in subsets(IDS) if voters
]


@cache
def majorities(group: tuple[int, ...]) -> list[frozenset[int]]:
    """Return every majority of the group."""
    return [frozenset(some) for some in subsets(group) if 2 * len(some) > len(group)]


def naive_wins(configuration: Configuration, granted: frozenset[int]) -> bool:
    """Apply the paper's definition: a majority of each group."""
    groups = [group for group in (configuration.voters, configuration.outgoing) if group]
    return all(any(majority <= granted for majority in majorities(group)) for group in groups)


@pytest.mark.costly
def test_vote_result_is_correct_for_every_configuration_and_ballot() -> None:
    checked = 0
    for configuration in ALL_CONFIGURATIONS:
        members = configuration.members
        wins = {some: naive_wins(configuration, frozenset(some)) for some in subsets(members)}
        for ballots in product((None, True, False), repeat=len(members)):
            granted = tuple(member for member, vote in zip(members, ballots, strict=True) if vote)
            refused = tuple(m for m, vote in zip(members, ballots, strict=True) if vote is False)
            possible = tuple(member for member in members if member not in refused)
            expected = VoteResult.PENDING
            if wins[granted]:
                expected = VoteResult.WON
            elif not wins[possible]:
                expected = VoteResult.LOST
            assert vote_result(configuration, granted, refused) == expected
            checked += 1
    assert checked == 98_976


def orders(size: int) -> Iterator[tuple[int, ...]]:
    """Yield every ranking of ``size`` members, with ties, as indexes from 0."""
    for indexes in product(range(size), repeat=size):
        if set(indexes) == set(range(max(indexes) + 1)):
            yield indexes


def ranks(indexes: tuple[int, ...]) -> list[tuple[int, int]]:
    """Return each index, highest first, with a bitmask of the members that have reached it."""
    return [
        (index, sum(1 << place for place, other in enumerate(indexes) if other >= index))
        for index in sorted(set(indexes), reverse=True)
    ]


@pytest.mark.costly
def test_quorum_index_is_correct_for_every_configuration_and_ranking() -> None:
    """An index is reached if the members at or beyond it form a quorum.

    Only the order of the indexes matters, so these cases are exhaustive. ``test_quorum`` uses random values.
    """
    ahead = {size: [(indexes, ranks(indexes)) for indexes in orders(size)] for size in range(1, 6)}
    checked = 0
    for configuration in ALL_CONFIGURATIONS:
        members = configuration.members
        wins = [
            naive_wins(configuration, frozenset(m for place, m in enumerate(members) if bits >> place & 1))
            for bits in range(1 << len(members))
        ]
        for indexes, steps in ahead[len(members)]:
            expected = next(index for index, bits in steps if wins[bits])
            assert reached(configuration, indexes) == expected
            checked += 1
    assert checked == 164_552


# --- configuration changes


def naive_apply(configuration: Configuration, changes: tuple[Change, ...]) -> tuple[set[int], set[int]]:
    """Return the voters and learners after ``changes``, ignoring joint consensus."""
    voters, learners = set(configuration.voters), set(configuration.learners)
    for change in changes:
        voters.discard(change.node_id)
        learners.discard(change.node_id)
        if change.kind == ADD:
            voters.add(change.node_id)
        elif change.kind == LEARN:
            learners.add(change.node_id)
    return voters, learners


def every_change(ids: tuple[int, ...] = IDS) -> Iterator[tuple[Change, ...]]:
    """Yield every nonempty assignment of at most one change to each id."""
    for kinds in product((None, ADD, REMOVE, LEARN), repeat=len(ids)):
        changes = tuple(Change(kind, i) for i, kind in zip(ids, kinds, strict=True) if kind is not None)
        if changes:
            yield changes


def every_simple(ids: tuple[int, ...]) -> Iterator[Configuration]:
    """Yield every assignment of voter, learner or nonmember to these ids that has a voter."""
    for voters in subsets(ids):
        for learners in subsets(tuple(i for i in ids if i not in voters)):
            if voters:
                yield configuration_of(voters, (), learners)


#: One configuration of each shape for five ids. The rest are symmetric: see
#: ``test_changes_are_symmetric_in_node_ids``.
OF_FIVE = [
    configuration_of(IDS[:voters], (), IDS[voters : voters + learners])
    for voters in range(1, 6)
    for learners in range(6 - voters)
]


@pytest.mark.parametrize(
    ("configurations", "ids"),
    [
        pytest.param([*every_simple(IDS[:4])], IDS[:4], id="four"),
        pytest.param(OF_FIVE, IDS, id="five", marks=pytest.mark.costly),
    ],
)
def test_every_change_of_every_configuration_matches_the_model(
    configurations: list[Configuration], ids: tuple[int, ...]
) -> None:
    for configuration in configurations:
        for changes in every_change(ids):
            voters, learners = naive_apply(configuration, changes)
            change = ConfChange(changes)
            if not voters:
                with pytest.raises(ImpossibleChange, match="conf/no-voters"):
                    apply_change(configuration, change)
                continue
            after = apply_change(configuration, change)
            if len(set(configuration.voters) ^ voters) <= 1:
                assert not after.outgoing
            else:
                assert after.outgoing == configuration.voters
                assert after.auto_leave
                assert set(after.voters) == voters
                after = leave_joint(after)
            assert after == configuration_of(voters, (), learners)


SOME_IDS = st.integers(1, 6)  # few ids, so that a list of changes often repeats one
CHANGES = st.lists(st.builds(Change, st.sampled_from(list(ChangeKind)), SOME_IDS), min_size=1, max_size=7)


@st.composite
def simple_configurations(draw: st.DrawFn) -> Configuration:
    voters = draw(st.sets(SOME_IDS, min_size=1))
    return configuration_of(voters, (), draw(st.sets(SOME_IDS)) - voters)


@settings(max_examples=50)
@given(simple_configurations(), CHANGES, st.sampled_from(TransitionKind))
@example(configuration_of((1, 2)), [Change(ADD, 4), Change(REMOVE, 4)], TransitionKind.AUTO)
@example(configuration_of((1, 2)), [Change(ADD, 4), Change(REMOVE, 4)], TransitionKind.IMPLICIT)
@example(configuration_of((1,)), [Change(REMOVE, 1), Change(ADD, 1)], TransitionKind.AUTO)
@example(configuration_of((1, 2)), [Change(LEARN, 2), Change(REMOVE, 2)], TransitionKind.EXPLICIT)
def test_change_lists_with_repeated_ids_match_the_model(
    before: Configuration, changes: list[Change], transition: TransitionKind
) -> None:
    voters, learners = naive_apply(before, tuple(changes))
    change = ConfChange(tuple(changes), transition)
    if not voters:
        with pytest.raises(ImpossibleChange, match="conf/no-voters"):
            apply_change(before, change)
        return
    after = apply_change(before, change)
    if transition == TransitionKind.AUTO and len(set(before.voters) ^ voters) <= 1:
        assert after == configuration_of(voters, (), learners)
        return
    old = set(before.voters)
    assert (set(after.voters), after.outgoing) == (voters, before.voters)
    assert (set(after.learners), set(after.learners_next)) == (learners - old, learners & old)
    assert after.auto_leave == (transition != TransitionKind.EXPLICIT)
    assert leave_joint(after) == configuration_of(voters, (), learners)


@pytest.mark.costly
@settings(deadline=None)
@given(simple_configurations(), CHANGES, st.sampled_from(TransitionKind), st.permutations(range(1, 7)))
def test_changes_are_symmetric_in_node_ids(
    before: Configuration, changes: list[Change], transition: TransitionKind, names: list[int]
) -> None:
    """Renaming the nodes commutes with applying a change."""

    def renamed(configuration: Configuration) -> Configuration:
        voters, outgoing, learners, learners_next = (
            [names[i - 1] for i in group]
            for group in (
                configuration.voters,
                configuration.outgoing,
                configuration.learners,
                configuration.learners_next,
            )
        )
        auto_leave = configuration.auto_leave
        return configuration_of(voters, outgoing, learners, learners_next, auto_leave=auto_leave)

    mine = ConfChange(tuple(changes), transition)
    theirs = ConfChange(tuple(Change(each.kind, names[each.node_id - 1]) for each in changes), transition)
    try:
        after = renamed(apply_change(before, mine))
    except ImpossibleChange as impossible:
        with pytest.raises(ImpossibleChange, match=impossible.rule):
            apply_change(renamed(before), theirs)
        return
    assert apply_change(renamed(before), theirs) == after


@pytest.mark.costly
def test_quorums_of_consecutive_configurations_intersect() -> None:
    """The safety property of section 6: two disjoint quorums can never both decide."""
    seen = 0
    for old in subsets(IDS):
        if not old:
            continue
        configuration = configuration_of(old)
        winners = majorities(old)
        possible = (changes for changes in every_change() if naive_apply(configuration, changes)[0])
        ends = dict.fromkeys(apply_change(configuration, ConfChange(changes)) for changes in possible)
        seen += len(ends)
        for after in ends:
            if after.outgoing:
                joint = [some for some in map(frozenset, subsets(after.members)) if naive_wins(after, some)]
                assert all(mine & theirs for mine in winners for theirs in joint)
                new = majorities(leave_joint(after).voters)
                assert all(mine & theirs for mine in joint for theirs in new)
            else:
                assert len(set(old) ^ set(after.voters)) <= 1
                assert all(mine & theirs for mine in winners for theirs in majorities(after.voters))
    assert seen > 5_000


def test_a_demoted_voter_stays_a_voter_until_the_joint_configuration_is_left() -> None:
    joint = enter_joint(configuration_of((1, 2, 3)), (Change(LEARN, 3), Change(ADD, 4)), auto_leave=False)
    assert (joint.voters, joint.outgoing, joint.learners) == ((1, 2, 4), (1, 2, 3), ())
    assert joint.learners_next == (3,)
    assert joint.members == (1, 2, 3, 4)
    assert leave_joint(joint) == configuration_of((1, 2, 4), (), (3,))


def test_demote_then_promote_in_one_change_leaves_a_voter() -> None:
    joint = enter_joint(configuration_of((1, 2)), (Change(LEARN, 2), Change(ADD, 2)), auto_leave=False)
    assert (joint.voters, joint.learners_next) == ((1, 2), ())


def test_change_of_only_learners_is_always_simple() -> None:
    after = apply_change(configuration_of((1,)), ConfChange(tuple(Change(LEARN, i) for i in range(2, 9))))
    assert after == configuration_of((1,), (), range(2, 9))


@pytest.mark.parametrize(
    ("transition", "auto_leave"), [(TransitionKind.IMPLICIT, True), (TransitionKind.EXPLICIT, False)]
)
def test_proposer_can_request_joint_consensus(transition: TransitionKind, auto_leave: bool) -> None:
    after = apply_change(configuration_of((1, 2)), ConfChange((Change(ADD, 3),), transition))
    assert after == configuration_of((1, 2, 3), (1, 2), auto_leave=auto_leave)


def test_the_first_configuration_is_made_in_one_step() -> None:
    empty = configuration_of(())
    after = apply_change(empty, ConfChange(tuple(Change(ADD, i) for i in (1, 2, 3))))
    assert after == configuration_of((1, 2, 3))
    with pytest.raises(ImpossibleChange, match="conf/no-voters"):
        enter_joint(empty, (Change(ADD, 1),), auto_leave=True)


JOINT = configuration_of((1, 2, 3), (1, 2))


@pytest.mark.parametrize(
    ("rule", "configuration", "change"),
    [
        ("conf/joint", JOINT, ConfChange((Change(ADD, 4),))),
        ("conf/joint", JOINT, ConfChange((Change(ADD, 4),), TransitionKind.EXPLICIT)),
        ("conf/not-joint", configuration_of((1,)), ConfChange()),
        ("conf/no-voters", configuration_of((1,)), ConfChange((Change(REMOVE, 1),))),
        ("conf/no-voters", configuration_of((1,)), ConfChange((Change(LEARN, 1),))),
        ("conf/no-voters", configuration_of((1, 2)), ConfChange((Change(REMOVE, 1), Change(REMOVE, 2)))),
        ("conf/bad-id", configuration_of((1,)), ConfChange((Change(ADD, 0),))),
    ],
)
def test_an_impossible_change_names_its_rule(
    rule: str, configuration: Configuration, change: ConfChange
) -> None:
    with pytest.raises(ImpossibleChange) as caught:
        apply_change(configuration, change)
    assert caught.value.rule == rule
    assert rule in RULES


def test_malformed_change_data_is_rejected() -> None:
    with pytest.raises(ImpossibleChange, match="conf/malformed"):
        decode_change(b"\xc1")
    change = ConfChange((Change(ADD, 7),), TransitionKind.EXPLICIT, b"context")
    assert decode_change(encode_conf_change(change)) == change


@st.composite
def configurations(draw: st.DrawFn) -> Configuration:
    voters = draw(st.sets(st.integers(1, 9), min_size=1, max_size=5))
    learners = draw(st.sets(st.integers(1, 9), max_size=3)) - voters
    simple = configuration_of(voters, (), learners)
    if draw(st.booleans()):
        return simple
    changes = tuple(
        Change(draw(st.sampled_from(list(ChangeKind))), draw(st.integers(1, 9)))
        for _ in range(draw(st.integers(1, 4)))
    )
    try:
        return enter_joint(simple, changes, auto_leave=draw(st.booleans()))
    except ImpossibleChange:
        return simple


@pytest.mark.costly
@settings(deadline=None)
@given(configurations(), st.integers(1, 99), st.integers(1, 9))
def test_snapshot_meta_round_trips_the_configuration(
    configuration: Configuration, index: int, term: int
) -> None:
    meta = meta_of(configuration, index, term)
    assert (meta.index, meta.term) == (index, term)
    assert configuration_in(meta) == configuration


@settings(max_examples=50)
@given(configurations())
def test_voters_and_learners_are_disjoint(configuration: Configuration) -> None:
    voting = set(configuration.voters) | set(configuration.outgoing)
    assert not voting & set(configuration.learners)
    assert set(configuration.learners_next) <= set(configuration.outgoing) - set(configuration.voters)
    assert set(configuration.members) == voting | set(configuration.learners)


def test_voters_changed_counts_additions_and_removals() -> None:
    before = configuration_of((1, 2, 3), (), (4,))
    after = apply_simple_change(before, (Change(ADD, 4), Change(LEARN, 3), Change(LEARN, 9)))
    assert after == configuration_of((1, 2, 4), (), (3, 9))
    assert voters_changed(before, after) == 2
