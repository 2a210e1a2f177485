"""Configuration changes in the log of a restarting node (thesis 4.1)."""

from __future__ import annotations

import pytest

from tercet.core.raft import ChangeKind, Config, HardState, restart

from tests.support.core.raft.nodes import Node, conf_entry, rules_of

CONFIG = Config(node_id=1, voters=(1, 2, 3))


@pytest.mark.parametrize(("change_count", "commit_index"), [(1, 0), (2, 1), (3, 2)])
def test_all_changes_but_the_last_count_as_committed(change_count: int, commit_index: int) -> None:
    changes = tuple(conf_entry(index, ChangeKind.ADD_VOTER, 3 + index) for index in range(1, 4))
    assert restart(CONFIG, HardState(1), changes[:change_count]).commit_index == commit_index


def test_impossible_change_is_skipped_before_and_after_a_restart() -> None:
    changes = (
        conf_entry(1, ChangeKind.ADD_VOTER, 4),
        conf_entry(2, ChangeKind.ADD_VOTER, 0),
        conf_entry(3, ChangeKind.REMOVE, 2),
    )
    node = Node(restart(CONFIG, HardState(1, 0, 3), changes))
    node.tick(1)
    assert rules_of(node.apply()) == ["conf/bad-id"]
    assert node.state.configuration.voters == (1, 3, 4)
    assert restart(CONFIG, HardState(1), changes, applied=3).configuration == node.state.configuration
