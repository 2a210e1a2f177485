"""Upgrade a user state machine under load. The new version must take effect atomically on all members.

Members restart one by one with the next version of the class (``Workload.upgrade``). The old method
runs until a majority is upgraded, and only the new one runs afterward. No response may mix the
counts of the two versions. Calls run continuously on two clients, so some are in flight when the
version changes.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from tercet.core.rpc_errors import RpcError
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.definition import definition_of

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate

__all__ = ["Tally", "TallyNext", "run_upgrades"]

_CALLS_MIN: Final = 3  # per iteration
_CALLS_MAX: Final = 7
_PAUSE_MS: Final = 240  # the bound of the random pause after a call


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


class _ReceivedResults(msgspec.Struct):
    """The highest and lowest results that any client has received. Negative ones come from version 2."""

    highest: int = 0
    lowest: int = 0


@feature_workload(
    "upgrades",
    checks="atomic upgrade",
    pause_ms=50,
    summary="A new state machine version takes effect atomically on all members, under load.",
    hosts=2,
    faults={"rolling-restart": 0},
    options={"machines": (definition_of(Tally),)},
    upgrade={"machines": (definition_of(TallyNext),)},
)
async def run_upgrades(feature: FeatureClient) -> None:
    """Call the counter repeatedly, then verify the totals."""
    received: _ReceivedResults = feature.recorder.shared.setdefault("g/upgrades", _ReceivedResults())
    for _ in range(feature.rng.randint(_CALLS_MIN, _CALLS_MAX)):
        await _add(feature, received)
        pause_ms = feature.rng.randrange(_PAUSE_MS)
        await feature.clock.sleep(pause_ms / 1000)
    await _check_counts(feature, received)


async def _check_counts(feature: FeatureClient, received: _ReceivedResults) -> None:
    """Check that each version has counted only while it was active, and that no count was lost."""
    highest = received.highest  # as of before the query; the other client changes ``received`` meanwhile
    lowest = received.lowest
    # ``old`` and ``new`` count the calls of version 1 and of version 2. Before the upgrade, the third is -1.
    old, new, old_at_upgrade = await feature.expect_ok("counted", partial(feature.db.call, Tally.counted))
    has_upgraded = old_at_upgrade != -1
    feature.check(
        not has_upgraded or old_at_upgrade == old,
        f"version 1 counted {old} calls, but its count was {old_at_upgrade} at the upgrade",
    )
    # If version 1 was never active, the state machine starts at version 2 and ``upgrade`` does not run.
    have_both_counted = old > 0 and new > 0
    feature.check(
        has_upgraded or not have_both_counted, f"version 2 counted {new} calls before it was active"
    )
    # The query must include every call that had returned. Version 2 returns its count as a negative number.
    returned_by_version_1 = highest
    returned_by_version_2 = -lowest
    feature.check(
        old >= returned_by_version_1 and new >= returned_by_version_2,
        f"the counts are {old} and {new}, but clients received {highest} and {lowest}",
    )


async def _add(feature: FeatureClient, received: _ReceivedResults) -> None:
    """Make one call, and check that its result follows all that were returned before it began.

    The results are 1, 2, 3, ... under version 1, and then -1, -2, -3, ... under version 2.
    """
    # Copy these before the call, because the other client changes ``received`` meanwhile.
    highest = received.highest
    lowest = received.lowest
    result = await feature.request("add", partial(feature.db.call, Tally.add))
    if isinstance(result, RpcError):
        # All faults have healed in the final iteration, so a rejection is a failure only then.
        feature.check(not feature.is_final, f"a call was rejected: {result}")
        raise Indeterminate(str(result))  # no leader has the active version yet
    # Once any client has received a negative result, version 1 must never answer again.
    continues_version_1 = lowest == 0 and result > highest
    continues_version_2 = result < lowest
    text = f"a call returned {result} after {highest} and {lowest} had been returned"
    feature.check(continues_version_1 or continues_version_2, text)
    received.highest = max(received.highest, result)
    received.lowest = min(received.lowest, result)
