"""Upgrade a user state machine under load. The new version must take effect atomically on all members.

Members restart one by one with the next version of the class (``Workload.upgrade``). The old method
runs until a majority is upgraded, and only the new one runs afterward. No response may mix the
counts of the two versions. Calls run continuously on two clients, so some are in flight when the
version changes. Meanwhile, ``prices`` checks that no value crosses a conversion, and ``flags`` that none of
an added attribute is lost.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from tercet.core.rpc_errors import RpcError
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import command, query
from tercet.sim.common.objects import ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from ..client_group import open_group
from .flags import FlagClient, Flags, FlagsNext
from .prices import Till, TillClient, TillNext

_ROUNDS: Final = 5  # per iteration; enough for a row task to start
_CALLS_MIN: Final = 3  # per round
_CALLS_MAX: Final = 7
_PAUSE_MS_MAX: Final = 240  # after a call


class Tally(StateMachine):
    """Counts its calls."""

    old: int = 0

    @command
    def add(self) -> int:
        """Increment the count and return it."""
        self.old += 1
        return self.old

    @query
    def counted(self) -> list[int]:
        """Return the old count, the new count, and the old count at the upgrade (-1 before the upgrade)."""
        return [self.old, 0, -1]


class TallyNext(StateMachine, name="tally", version=2):
    """Counts downward and keeps the count of version 1."""

    old: int = 0
    new: int = 0
    kept: int = -1

    def upgrade(self, version: int) -> None:
        """Remember the count of version 1."""
        self.kept = self.old

    @command
    def add(self) -> int:
        """Increment the new count and return its negative."""
        self.new += 1
        return -self.new

    @query
    def counted(self) -> list[int]:
        """See ``Tally.counted``."""
        return [self.old, self.new, self.kept]


NOT_UPGRADED: Final = -1  # the count at the upgrade that ``counted`` returns while there has been none


class _ReceivedResults(msgspec.Struct):
    """The highest and lowest results that any client has received; 0 if there is none.

    Version 1 returns 1, 2, 3, ..., and version 2 returns -1, -2, -3, .... So these are the latest of each.
    """

    highest_of_v1: int = 0
    lowest_of_v2: int = 0

    def snapshot(self) -> _ReceivedResults:
        """Return the results so far, in a copy that the calls of the other client do not change."""
        return _ReceivedResults(self.highest_of_v1, self.lowest_of_v2)


@feature_workload(
    "upgrades",
    checks="atomic upgrade",
    pause_ms=50,
    summary=(
        "A new state machine version takes effect atomically on all members, under load. No caller, "
        "subscriber or row task gets a value of another version, a rejected command has no effect, and no "
        "acknowledged value of an added attribute is lost."
    ),
    gateway=False,
    knobs={"spread.buckets": (5,)},
    hosts=2,
    # The members start with the class in ``options``. This fault restarts them one by one, and each then runs
    # the class in ``upgrade``.
    faults={"rolling-restart": 0},
    options={"machines": (definition_of(Tally), definition_of(Till), definition_of(Flags))},
    upgrade={"machines": (definition_of(TallyNext), definition_of(TillNext), definition_of(FlagsNext))},
)
async def run_upgrades(feature: FeatureClient) -> None:
    """Keep clients of both versions running, while checking the counter."""
    feature.involve(ObjectId.machine(Tally.machine_name))
    if feature.is_final:
        await _count_and_check(feature)
        await FlagClient(feature).run_round()
        return
    # The first host has version 1, and the other has version 2.
    releases = feature.recorder.shared.setdefault("g/upgrades/releases", {})
    host = feature.context.number % feature.context.count
    release = releases.setdefault(host, TillNext if releases else Till)
    async with open_group(feature, size=0) as group:
        TillClient(group, release).start()
        group.start(FlagClient(feature).run)
        for _ in range(_ROUNDS):
            if feature.context.stop.is_set():
                break
            with suppress(Indeterminate):
                await _count_and_check(feature)
            await group.pause()


async def _count_and_check(feature: FeatureClient) -> None:
    """Call the counter repeatedly, then verify the totals.

    Meanwhile, the counter's class is upgraded from version 1 to 2. This tests that version 1 serves no call
    once version 2 has served one, and that the upgrade loses no counted call.
    """
    # All clients and iterations of the run share this record.
    received: _ReceivedResults = feature.recorder.shared.setdefault("g/upgrades", _ReceivedResults())
    for _ in range(feature.rng.randint(_CALLS_MIN, _CALLS_MAX)):
        await _add_and_check_order(feature, received)
        pause_ms = feature.rng.randrange(_PAUSE_MS_MAX)
        await feature.clock.sleep(pause_ms / 1000)
    await _check_counts(feature, received)


async def _check_counts(feature: FeatureClient, received: _ReceivedResults) -> None:
    """Query how many calls each version has counted, and check these counts against the calls so far."""
    before = received.snapshot()
    query_counts = partial(feature.db.call, Tally.counted)
    count_v1, count_v2, count_v1_at_upgrade = await feature.expect_ok("counted", query_counts)
    _check_versions_do_not_overlap(feature, count_v1, count_v2, count_v1_at_upgrade)

    # The counts must include every call that had returned before the query.
    returned_count_v1 = before.highest_of_v1
    returned_count_v2 = -before.lowest_of_v2  # version 2 returns its count as a negative number
    returned = f"{before.highest_of_v1} and {before.lowest_of_v2}"
    text = f"the counts are {count_v1} and {count_v2}, but clients received {returned}"
    feature.check(count_v1 >= returned_count_v1 and count_v2 >= returned_count_v2, text)


def _check_versions_do_not_overlap(
    feature: FeatureClient, count_v1: int, count_v2: int, count_v1_at_upgrade: int
) -> None:
    """Check that version 1 has counted no call after the upgrade, and version 2 none before it."""
    has_upgraded = count_v1_at_upgrade != NOT_UPGRADED
    text = f"version 1 counted {count_v1} calls, but its count was {count_v1_at_upgrade} at the upgrade"
    feature.check(not has_upgraded or count_v1 == count_v1_at_upgrade, text)

    # If version 1 was never active, version 2 counts calls without any upgrade. But if both versions have
    # counted calls, there must have been an upgrade between them.
    have_both_counted = count_v1 > 0 and count_v2 > 0
    text = f"version 2 counted {count_v2} calls before it was active"
    feature.check(has_upgraded or not have_both_counted, text)


async def _add_and_check_order(feature: FeatureClient, received: _ReceivedResults) -> None:
    """Make one call, and check that its result follows all that were returned before it began.

    The results are 1, 2, 3, ... under version 1, and then -1, -2, -3, ... under version 2.
    """
    before = received.snapshot()
    result = await feature.request("add", partial(feature.db.call, Tally.add))
    if isinstance(result, RpcError):
        # During the rolling restart, the leader may not run the active version, and then rejects calls. In
        # the final iteration, the restart is over, so a rejection is wrong.
        feature.check(not feature.is_final, f"a call was rejected: {result}")
        raise Indeterminate(str(result))

    has_version_2_answered = before.lowest_of_v2 != 0
    continues_version_1 = result > before.highest_of_v1 and not has_version_2_answered
    continues_version_2 = result < before.lowest_of_v2
    earlier_results = f"{before.highest_of_v1} and {before.lowest_of_v2}"
    text = f"a call returned {result} after {earlier_results} had been returned"
    feature.check(continues_version_1 or continues_version_2, text)
    received.highest_of_v1 = max(received.highest_of_v1, result)
    received.lowest_of_v2 = min(received.lowest_of_v2, result)
