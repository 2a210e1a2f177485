"""The table of the workload ``mirrors``, and a reader that checks every result of one mirror.

The table is a function of its *version*, the number of commands so far. A state names its version in a row,
so the reader needs no search, and a command with an unknown outcome does not end an iteration.

A reader notes each acknowledgment on the monotonic clock of its own host, on which the mirror counts its age.
So the check of an age needs no allowance for a clock that is slow, fast or leaps.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Final, TypeAlias

import trio

from tercet.core.errors import TercetError, Unavailable
from tercet.net.client.mirror.mirror import Mirror
from tercet.net.client.mirror.state import TableState
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command
from tercet.net.statemachine.rows.table import Table

from ..base import OpenClient, unjustified
from ..client_group import ClientGroup

_Key: TypeAlias = tuple[int, int]  # the shelf, and the position on it
_State: TypeAlias = TableState[_Key, list[int]]

#: The commands change the shelves in turn.
SHELVES: Final = 3
#: The shelf of a mirror with a prefix. It has neighbors on both sides.
_MIDDLE_SHELF: Final = 1
_PERIODS: Final = (1, 2, 3, 5)  # the row at such a position changes in one of that many turns of its shelf
_READ_SECONDS: Final = 0.05  # between two calls of ``current``
_LATEST_FRACTION: Final = 0.05  # of those calls, after which ``latest`` is called too
_ROUNDING_SECONDS: Final = 1e-6  # of a clock's reading minus an age


def _rows_after(version: int) -> dict[_Key, list[int]]:
    """Return the table after ``version`` commands. Position 0 has the version of its shelf's last turn."""
    rows = {}
    for last_turn in range(max(1, version - SHELVES + 1), version + 1):
        shelf = last_turn % SHELVES
        rows[shelf, 0] = [last_turn]
        for period in _PERIODS:
            generation = last_turn // SHELVES // period
            if generation % 3 != 2:
                rows[shelf, period] = [generation]
    return dict(sorted(rows.items()))


class Shelves(StateMachine):
    """Each command adds, changes and deletes a few rows of one shelf."""

    rows: Table[tuple[int, int], list[int]]
    version: int = 0

    @command
    def step(self) -> int:
        """Advance to the next version, and return it."""
        self.version += 1
        old = _rows_after(self.version - 1)
        new = _rows_after(self.version)
        for key in _differing_keys(old, new):
            if key in new:
                self.rows[key] = new[key]
            else:
                del self.rows[key]
        return self.version


def _differing_keys(old: dict[_Key, list[int]], new: dict[_Key, list[int]]) -> list[_Key]:
    return sorted(key for key in {*old, *new} if old.get(key) != new.get(key))


class Reader:
    """Opens one mirror, and checks its results.

    Attributes:
        delivered: The newest version that the last item of ``changes`` equals; -1 before the first item.
        fresh_at: The true time in seconds at which ``current`` has last returned a state.
        obstacle: The last error of the mirror.
    """

    def __init__(
        self, group: ClientGroup, name: str, client: RpcClient, *, has_prefix: bool, max_age: float
    ) -> None:
        self.name = name
        self.delivered = -1
        self.fresh_at = -inf
        self.obstacle = "it has raised no error"
        self._group = group
        self._feature = group.feature
        self._client = client
        self._clock = client.world.clock
        self._prefix = (_MIDDLE_SHELF,) if has_prefix else None
        self._max_age = max_age
        #: The reading of the reader's clock at each acknowledgment, and the highest version until then.
        self._acknowledged: list[tuple[float, int]] = [(-inf, 0)]
        self._newest = 0  # the highest version that any result has had

    def note_acknowledged(self, version: int) -> None:
        """Note that the command with this version has just been acknowledged, to any client."""
        self._acknowledged.append((self._clock.monotonic(), max(version, self._acknowledged[-1][1])))

    async def run(self) -> None:
        """Read until cancelled. A failed check closes the group."""
        await self._report_errors(self._open_and_read)

    async def _report_errors(self, task: Callable[..., Awaitable[None]], *arguments: object) -> None:
        with self._group.collecting_errors():
            try:
                await task(*arguments)
            except TercetError as error:  # each call handles ``Unavailable``, which faults justify
                raise unjustified(f"{self.name} raised {error!r}", error) from error

    async def _open_and_read(self) -> None:
        db = OpenClient(self._client)
        while True:
            try:
                async with (
                    db.mirror(Shelves.rows, prefix=self._prefix, max_age=self._max_age) as mirror,
                    trio.open_nursery() as nursery,
                ):
                    nursery.start_soon(self._report_errors, self._follow_changes, mirror)
                    await self._report_errors(self._read_repeatedly, mirror, nursery)
            except Unavailable as error:  # the first load has failed
                self.obstacle = str(error)
            await self._clock.sleep(_READ_SECONDS)

    async def _read_repeatedly(self, mirror: Mirror[_Key, list[int]], nursery: trio.Nursery) -> None:
        while True:
            self._read_current(mirror)
            if self._feature.rng.random() < _LATEST_FRACTION:
                # In a task of its own, so that a call can begin while the request of another is on its way.
                nursery.start_soon(self._report_errors, self._read_latest, mirror)
            await self._clock.sleep(_READ_SECONDS)

    def _read_current(self, mirror: Mirror[_Key, list[int]]) -> None:
        """Check ``age`` and ``current``, with and without the limit."""
        now = self._clock.monotonic()
        age = mirror.age
        self._check_state(f"with the age {age:.3f} s, current(inf)", mirror.current(inf), now - age)
        try:
            state = mirror.current()
        except Unavailable as error:
            self.obstacle = str(error)
            is_too_old = mirror.age > self._max_age
            self._feature.check(is_too_old, f"{self.name} raised {error!r} at the age {age:.3f} s")
        else:
            self._check_state("current()", state, now - self._max_age)
            self.fresh_at = self._feature.now

    async def _read_latest(self, mirror: Mirror[_Key, list[int]]) -> None:
        # The order of the events decides here, because the clock may not advance between them.
        floor = max(self._newest, self._acknowledged[-1][1])
        with suppress(Unavailable):
            state = await self._feature.observe("latest", mirror.latest, value=self.name)
            self._check_state("latest()", state, floor=floor)
            self._read_current(mirror)

    async def _follow_changes(self, mirror: Mirror[_Key, list[int]]) -> None:
        """Check each item against the previous one. Cancel some steps, and pause after others."""
        feature = self._feature
        changes = mirror.changes()
        previous: _State | None = None
        previous_rows: dict[_Key, list[int]] = {}
        while True:
            floor = self._newest
            oldest = self._clock.monotonic() - self._max_age
            with suppress(Unavailable), self._clock.timeout(feature.rng.choice((0.002, 0.3, inf))):
                state, keys = await anext(changes)
                self.delivered = self._check_state("changes()", state, oldest, floor)
                rows = dict(state)
                feature.check_equal(
                    f"the changed keys of {self.name}", keys, _differing_keys(previous_rows, rows)
                )
                if previous is not None:
                    feature.check(bool(keys), f"changes() of {self.name} yielded an item without a change")
                    feature.check_equal(f"an earlier state of {self.name}", dict(previous), previous_rows)
                previous = state
                previous_rows = rows
                self._check_values_and_prefix(state)
                self._read_current(mirror)  # a wrong age may last only until the next response
            await self._clock.sleep(feature.rng.choice((0, 0, 0, 0.3)))

    def _check_state(self, call: str, state: _State, before: float = -inf, floor: int | None = None) -> int:
        """Check that a state has existed and is new enough. Return the newest version that it equals.

        Args:
            before: It must have each command that was acknowledged before this reading of the clock.
            floor: It must have this version. None: that of all results so far.
        """
        feature = self._feature
        rows = list(state.items())
        version = max((value[0] for (_, position), value in rows if position == 0), default=0)
        expected = [row for row in _rows_after(version).items() if self._prefix in (None, row[0][:1])]
        feature.check_equal(f"the rows of version {version} in {self.name}", rows, expected)
        newest = version
        while self._prefix and (newest + 1) % SHELVES != _MIDDLE_SHELF:  # it cannot see the other shelves
            newest += 1
        result = f"{call} of {self.name} returned version {version}"
        floor = self._newest if floor is None else floor
        feature.check(newest >= floor, f"{result}, although a client had seen version {floor} before")
        earlier_count = bisect_left(self._acknowledged, (before - _ROUNDING_SECONDS,))
        acknowledged_at, required = self._acknowledged[max(0, earlier_count - 1)]
        seconds = self._clock.monotonic() - acknowledged_at
        text = f"{result}, but version {required} was acknowledged {seconds:.3f} s ago"
        feature.check(newest >= required, text, violates="bounded age")
        self._newest = max(self._newest, version)
        return newest

    def _check_values_and_prefix(self, state: _State) -> None:
        for key, value in zip(state, state.values(), strict=True):
            value.append(-1)
            self._feature.check(state[key] != value, f"{self.name} returned the same value of {key} twice")
        if self._prefix:
            key = (_MIDDLE_SHELF + self._feature.rng.choice((-1, 1)), 0)
            with suppress(ValueError):
                outside = state.get(key)
                self._feature.check(False, f"{self.name} returned {outside} for {key}, outside its prefix")
