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

_CALLS: Final = (3, 8)
_APART_MS: Final = 240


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


class _Known(msgspec.Struct):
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
    known: _Known = feature.recorder.shared.setdefault("g/upgrades", _Known())
    for _ in range(feature.rng.randrange(*_CALLS)):
        await _add(feature, known)
        await feature.clock.sleep(feature.rng.randrange(_APART_MS) / 1000)
    highest, lowest = known.highest, known.lowest
    old, new, kept = await feature.expect_ok("counted", partial(feature.db.call, Tally.counted))
    feature.check(
        kept in (-1, old), f"version 1 counted {old} calls, but its count was {kept} at the upgrade"
    )
    # If version 1 was never active, the state machine starts at version 2 and ``upgrade`` does not run.
    feature.check(kept >= 0 or not (old and new), f"version 2 counted {new} calls before it was active")
    feature.check(
        old >= highest and -new <= lowest,
        f"the counts are {old} and {new}, but clients received {highest} and {lowest}",
    )


async def _add(feature: FeatureClient, known: _Known) -> None:
    highest, lowest = known.highest, known.lowest
    result = await feature.request("add", partial(feature.db.call, Tally.add))
    if isinstance(result, RpcError):
        feature.check(not feature.is_final, f"a call was rejected: {result}")
        raise Indeterminate(str(result))  # no leader has the active version yet
    later = result < lowest or (not lowest and result > highest)
    feature.check(later, f"a call returned {result} after {highest} and {lowest} had been returned")
    known.highest, known.lowest = max(known.highest, result), min(known.lowest, result)
