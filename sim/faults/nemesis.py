"""Carry a schedule of faults out in a world, and take every fault back.

``sim.faults.injectors`` knows what each kind does. ``Nemesis`` plays a schedule on the engine's heap,
resolves
"leader" at the moment a fault begins, counts what fired, and remembers when and on whom: the bands of a
report.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import msgspec

from tercet.core.errors import Corruption

from ..world.overrides import Overrides
from ..world.world import SimWorld
from .catalog import AT_POINT, KINDS, LEADER, Fault, Schedule, point_of
from .context import Mend
from .fault_atlas import only
from .injectors import ARMED, BREAKERS

__all__ = ["FaultInterval", "Nemesis"]

_MS = 1_000_000

Breaking: TypeAlias = Callable[[Fault, tuple[str, ...]], Mend | None]


class FaultInterval(msgspec.Struct):
    """A fault that fired: on whom, from when until when (virtual seconds; None: it is still on)."""

    kind: str
    targets: tuple[str, ...]
    begin: float
    end: float | None = None
    amount: int = 0


class Nemesis:
    """Plays one schedule.

    Args:
        sim: the world, running.
        nodes: the hosts that faults may hit; others (clients) only suffer from them.
        leader: names the leader now, or None.
        operator: carries out what an administrator does; None: nothing of that happens.
        left_behind: whether a member needs a snapshot; None: nobody ever does.
    """

    def __init__(
        self,
        sim: SimWorld,
        nodes: Sequence[str],
        leader: Callable[[], str | None],
        operator: Breaking | None = None,
        left_behind: Callable[[str], bool] | None = None,
    ) -> None:
        self.sim = sim
        self.nodes = tuple(nodes)
        self.bands: list[FaultInterval] = []
        self.fired: dict[str, int] = {}
        #: Told of every fault that begins ("fault", "crash") or ends ("heal"), with a text.
        self.on_change: Callable[[str, str], None] | None = None
        self._leader = leader
        self._operator = operator
        self._left_behind = left_behind
        self._active: dict[int, tuple[FaultInterval, Mend]] = {}
        self._number = 0
        self._healed = False
        self.layers = Overrides()
        self._starting: FaultInterval | None = None  # of the fault whose breaker runs
        self._armed: dict[
            tuple[str, str], FaultInterval
        ] = {}  # (host, operation) -> the crash that waits for it
        sim.on_crash_point = self._crashed_at_point

    def play(self, schedule: Schedule) -> None:
        """Put the schedule on the heap, from now on."""
        start = self.sim.engine.now
        for fault in schedule:
            self.sim.engine.at(start + fault.at * _MS, self._begin, fault)

    def heal(self) -> None:
        """Stop everything: mend what is broken, start what is down; nothing more of the schedule happens."""
        self._healed = True
        for number in list(self._active):
            self.end(number)
        for name in self.nodes:
            host = self.sim.host(name)
            host.disarm()
            self.sim.restart(name)
        self._armed.clear()
        self._check_normal()

    def _check_normal(self) -> None:
        """Nothing that a fault has changed is left: a bug of a breaker must not pass for one of a member."""
        assert not self.layers, "a fault left a value behind"
        if not self.fired:
            return  # whatever is broken, no fault did it
        hosts = list(self.sim.hosts)
        for link in self.sim.network.links(hosts, hosts):
            left = (link.cut, link.clogged, link.extra_latency, link.extra_jitter)
            assert left == (0, 0, 0, 0), f"a fault left {link.source.name}>{link.target.name} with {left}"
        for name in self.nodes:
            host = self.sim.host(name)
            if not host.in_service:
                continue  # the operator sees to it
            assert host.up and not host.paused and not host.refuses, f"a fault left {name} down or deaf"

    # -- one fault --------------------------------------------------------------------------------

    def _begin(self, fault: Fault) -> bool:
        if self._healed:
            return False
        number = self.begin(fault)
        if number is None:
            return True
        if fault.duration:
            self.sim.engine.after(fault.duration * _MS, self.end, number)
            return True
        return self.end(number)

    def begin(self, fault: Fault) -> int | None:
        """Break something now, whatever the fault's times say; the number that ``end`` mends it by.

        None when there was nothing to break: no leader to name, a host that is down already.
        """
        targets = self._resolve(fault)
        if targets is None:
            return None
        band = self._starting = FaultInterval(fault.kind, targets, self.sim.now, amount=fault.amount)
        kind = AT_POINT if point_of(fault.kind) else fault.kind
        mend = BREAKERS[kind](self, fault, targets)
        if mend is None:
            return None
        if kind not in ARMED:  # those fire when they crash
            self._count(band)
        self._number += 1
        self._active[self._number] = (band, mend)
        return self._number

    def _count(self, band: FaultInterval) -> None:
        self.fired[band.kind] = self.fired.get(band.kind, 0) + 1
        self.bands.append(band)
        self._tell("fault", band)

    def _has_fired(self, band: FaultInterval) -> bool:
        return any(band is fired for fired in reversed(self.bands))

    def _tell(self, what: str, band: FaultInterval) -> None:
        if self.on_change is not None:
            self.on_change(what, f"{band.kind} {' '.join(band.targets)}".strip())

    def end(self, number: int) -> bool:
        """Mend what ``begin`` broke; nothing when it is mended already."""
        entry = self._active.pop(number, None)
        if entry is not None:
            band, mend = entry
            mend()
            if self._has_fired(band):  # not a crash that still waited
                band.end = self.sim.now
                if band.end > band.begin:
                    self._tell("heal", band)
        return True

    def expects(self, when: int, name: str, error: BaseException) -> bool:
        """A program that ended with this error at ``when`` (virtual ns) was stopped by a disk that failed."""
        return only(error, (Corruption, OSError)) and any(
            KINDS[band.kind].stops
            and name in band.targets
            and band.begin <= when / 1e9 <= (self.sim.now if band.end is None else band.end)
            for band in self.bands
        )

    def _resolve(self, fault: Fault) -> tuple[str, ...] | None:
        """Names of hosts; None when there is no leader to name, or one of them is not there yet."""
        leader = self._leader() if LEADER in fault.targets else None
        names = [leader if name == LEADER else name for name in fault.targets]
        there = tuple(name for name in names if name in self.sim.hosts)
        return there if len(there) == len(names) else None

    def arm(self, fault: Fault, name: str, operation: str) -> Mend | None:
        host, key, band = self.sim.host(name), (name, operation), self._starting
        assert band is not None
        if host.is_armed(operation):
            return None
        host.arm(operation, fault.amount)
        self._armed[key] = band

        def mend() -> None:
            if self._armed.get(key) is band:
                del self._armed[key]
                host.disarm(operation)
            elif not self._has_fired(band):
                return
            elif operation == "step":
                self.sim.resume(name)
            else:
                self.sim.restart(name)

        return mend

    def left_behind(self, name: str) -> bool:
        return self._left_behind is not None and self._left_behind(name)

    def over(self, mend: Mend) -> None:
        for number, entry in list(self._active.items()):
            if entry[1] is mend:
                self.end(number)

    def operate(self, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
        return None if self._operator is None else self._operator(fault, targets)

    def _crashed_at_point(self, name: str, operation: str) -> None:
        band = self._armed.pop((name, operation), None)
        if band is not None:
            band.targets, band.begin = (name,), self.sim.now
            self._count(band)
