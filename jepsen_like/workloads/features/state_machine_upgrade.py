"""A state machine of users whose next version comes into force while it is called, on every member at once.

Members are started anew one after the other, with the next version of the class (``FeatureSpec.upgrade``).
Until the last of them has it the old method counts, from then on the new one: never the old one again, and
nobody is told what one version has counted by the other. The calls come all the time, by way of every
member, so that some are under way when the version changes.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from tercet.core.rpc_errors import RpcError
from tercet.core.statemachine.declare import StateMachine, command, query
from tercet.net.client.state_machines import call_machine

from .base import FeatureClient, Indeterminate

__all__ = ["Tally", "TallyNext", "play_upgrades"]

_CALLS: Final = (10, 30)
_APART_MS: Final = 60


class Tally(StateMachine):
    """Counts its calls."""

    old: int = 0

    @command
    def add(self) -> int:
        """Count one; how many there were."""
        self.old += 1
        return self.old

    @query
    def counted(self) -> list[int]:
        """By the old method, by the new one, and by the old one when the new one came; -1: it has not."""
        return [self.old, 0, -1]


class TallyNext(StateMachine, name="tally", version=2):
    """Counts downwards, beside what was counted before."""

    old: int = 0
    new: int = 0
    kept: int = -1

    def upgrade(self, version: int) -> None:
        """Note what there was."""
        self.kept = self.old

    @command
    def add(self) -> int:
        """Count one; a number below 0."""
        self.new += 1
        return -self.new

    @add.before(2)
    def _add(self) -> int:
        self.old += 1
        return self.old

    @query
    def counted(self) -> list[int]:
        """As before."""
        return [self.old, self.new, self.kept]


class _Known(msgspec.Struct):
    """What all clients have been told: the highest number and the lowest; below 0 is the next version."""

    highest: int = 0
    lowest: int = 0


async def play_upgrades(feature: FeatureClient) -> None:
    """Call one member again and again, and look what all calls have come to."""
    known: _Known = feature.recorder.shared.setdefault("g/upgrades", _Known())
    for _ in range(feature.draw.randrange(*_CALLS)):
        await _add(feature, known)
        await feature.clock.sleep(feature.draw.randrange(_APART_MS) / 1000)
    highest, lowest = known.highest, known.lowest
    old, new, kept = await feature.ask(
        "counted", partial(call_machine, feature.client, Tally.counted, (), {})
    )
    feature.must(kept in (-1, old), f"{old} calls were counted as before, {kept} before the next version")
    feature.must(kept >= 0 or not new, f"{new} calls were counted by a version that is not in force")
    feature.must(old >= highest and -new <= lowest, f"counted: {old} and {new}, told: {highest} and {lowest}")


async def _add(feature: FeatureClient, known: _Known) -> None:
    highest, lowest = known.highest, known.lowest
    answer = await feature.answer("add", partial(call_machine, feature.client, Tally.add, (), {}))
    if isinstance(answer, RpcError):
        feature.must(not feature.last, f"a call is refused: {answer}")
        raise Indeterminate(str(answer))  # some member has not said yet what it has
    later = answer < lowest or (not lowest and answer > highest)
    feature.must(later, f"a call is number {answer}, after {highest} and {lowest} had been told")
    known.highest, known.lowest = max(known.highest, answer), min(known.lowest, answer)
