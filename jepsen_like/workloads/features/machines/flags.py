"""The part of the ``upgrades`` workload in which only one release has an attribute of a stored value.

Each round has its own key. A newer caller sets the attribute, an older one overwrites the value, and the
newer one reads it. Either write may be rejected, but nobody resets the attribute, so an acknowledged value
must stay.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from tercet.core.errors import TercetError
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows.table import Table
from tercet.sim.common.objects import ObjectId

from ..base import Anomaly, FeatureClient

_PAUSE_SECONDS_MAX: Final = 1.5


@dataclass
class Flag:
    """A value of the first release."""

    is_enabled: bool


@dataclass
class LimitedFlag:
    """A value of the second release."""

    is_enabled: bool
    only_user: int | None = None


class Flags(StateMachine):
    """Has flags for everybody."""

    flags: Table[int, Flag]

    @command
    def put(self, key: int, flag: Flag) -> None:
        """Store a flag."""
        self.flags[key] = flag

    @query
    def get(self, key: int) -> Flag | None:
        """Return a flag."""
        return self.flags.get(key)


class FlagsNext(StateMachine, name="flags"):
    """Can limit a flag to one user. It needs no new version."""

    flags: Table[int, LimitedFlag]

    @command
    def put(self, key: int, flag: LimitedFlag) -> None:
        """Store a flag."""
        self.flags[key] = flag

    @query
    def get(self, key: int) -> LimitedFlag | None:
        """Return a flag."""
        return self.flags.get(key)


class FlagClient:
    """Calls with the classes of both releases."""

    def __init__(self, feature: FeatureClient) -> None:
        self._feature = feature

    async def run(self) -> None:
        """Run rounds until cancelled."""
        while True:
            await self.run_round()
            await self._feature.clock.sleep(self._feature.rng.uniform(0, _PAUSE_SECONDS_MAX))

    async def run_round(self) -> None:
        """Raise ``Anomaly`` if an acknowledged value is lost."""
        key = self._feature.recorder.unique_number(self._feature.context.now())
        if await self._call(FlagsNext.put, key, LimitedFlag(True, only_user=key)) is not None:
            return
        await self._check(key, "once it was acknowledged")
        await self._call(Flags.put, key, Flag(False))
        await self._check(key, "after the write of an older caller")

    async def _check(self, key: int, when: str) -> None:
        flag = await self._call(FlagsNext.get, key)
        if not isinstance(flag, TercetError) and flag != LimitedFlag(True, only_user=key):
            text = f"the flag {key} has lost only_user={key} {when}: it is {flag}"
            raise Anomaly(text, objects=[ObjectId.machine(Flags.machine_name)])

    async def _call(self, method: Any, *arguments: object) -> object:
        """Make and record a call, and return its result or its error."""
        self._feature.count_call()
        return await self._feature.attempt(method.name, partial(self._feature.db.call, method, *arguments))
