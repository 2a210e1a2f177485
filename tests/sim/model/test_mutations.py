"""The random search finds, shrinks and replays each planted bug, and passes the unmodified core."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import pytest
from click.testing import CliRunner

from tercet.core.raft import election
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.jepsen_like.mutations.mutation import replaced
from tercet.jepsen_like.mutations.raft_logs import HARMLESS
from tercet.sim.model.random.search import explore, run_seed

from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except
from tests.tools.zoo.commands import zoo
from tests.tools.zoo.model_search import SHORT, search_model

pytestmark = pytest.mark.costly

#: First seeds for bugs that need rare schedules, to keep the test fast. A change to the core may move the
#: failing seeds; ``python -m tests.tools zoo --starts 5`` also tries other starting points.
NEAR: Final[Mapping[str, int]] = {
    "commit-old-term": 1000,
    "campaign-with-unapplied-conf": 500,
    "outgoing-voter-no-campaign": 550,
    "ack-from-old-session": 6100,
    "heartbeat-commit-unchecked": 2220,
    "leader-lease-too-long": 800,
    "lease-from-own-timeout": 9440,
    "follower-read-ignores-term": 1350,
    "follower-read-without-quorum": 230,
    "overlapping-snapshots": 820,
}
CORE_BUGS: Final = [name for name, bug in MUTATIONS.items() if bug.world == "both"]
#: The bugs that CI searches for, one for each part of Raft.
SAMPLE: Final = {
    "double-vote",
    "ack-before-fsync",
    "overlapping-snapshots",
    "read-without-quorum",
    "leader-lease-too-long",
}


@pytest.mark.parametrize("name", nightly_except(CORE_BUGS, SAMPLE))
def test_a_planted_bug_is_found_shrunk_and_replayed(name: str, scan: Scan) -> None:
    bug, first = MUTATIONS[name], NEAR.get(name, 0)
    with bug.apply():
        seeds = scan(range(first, first + 20_000))
        seed = next(seed for seed in seeds if not run_seed(seed, nodes=bug.nodes).valid)
    row = search_model(name, first_seed=seed, cpu_seconds=300.0)
    assert row.found, row
    assert row.replayed and row.valid_without_mutation, row
    assert row.shrunk_to <= SHORT, row


def test_ack_before_fsync_is_found_without_strict_check() -> None:
    """The bug's consequences are enough to find it, without checking acknowledgments against the disk."""
    row = search_model("ack-before-fsync", strict=False, cpu_seconds=60.0)
    assert row.found and row.violation != "promise before disk"


def test_harmless_mutation_is_not_reported() -> None:
    with HARMLESS.apply():
        assert explore(schedules=200).failure is None


def test_mutation_is_reverted_after_an_error() -> None:
    before = election.may_vote
    with pytest.raises(RuntimeError), MUTATIONS["double-vote"].apply():
        assert election.may_vote is not before
        raise RuntimeError
    assert election.may_vote is before


def test_replacing_missing_attribute_raises() -> None:
    with pytest.raises(AttributeError), replaced(election, "no_such_part", len):
        pass


def test_table_marks_bugs_not_found() -> None:
    done = CliRunner().invoke(zoo, "--world explored --mutation commit-old-term --minutes 0")
    assert done.exit_code == 1
    assert "NOT FOUND" in done.output


@pytest.mark.nightly
def test_table_lists_bugs_in_the_requested_order() -> None:
    bugs = "--mutation double-vote --mutation ack-before-fsync"
    done = CliRunner().invoke(zoo, f"--world explored {bugs} --jobs 2 --replays 2")
    assert done.exit_code == 0, done.output
    rows = [line.split() for line in done.stdout.splitlines()[2:4]]
    assert [(row[0], row[-2]) for row in rows] == [("double-vote", "2/2"), ("ack-before-fsync", "2/2")]
