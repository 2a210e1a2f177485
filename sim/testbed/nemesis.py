"""The nemesis of a simulated test. It also starts faults at a program's own network and disk calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from ..cluster import Cluster
from ..engine.engine import SECOND
from ..faults.catalog import KINDS, Fault, Schedule, Trait, has_trait
from ..faults.kind import grace_period
from ..faults.nemesis import FaultInterval, OperatorInjector
from ..faults.sim_nemesis import SimNemesis
from ..host_os.kernel import Kernel, current_process
from ..timeline import Timeline, TimelineEvent
from ..world.host import CURRENT_PROCESS, Process
from .call_site import call_site, describe_call_site

__all__ = ["HostIo", "TestbedNemesis"]

_ACTIONS: Final = {
    "send": "sends to ",
    "receive": "receives from ",
    "write": "writes to its disk",
    "sync": "begins an fsync",
}
_MS: Final = 1_000_000
_DELAYS_SHOWN: Final = 4  # for each fault
_ACTIVITY_MAX: Final = 100_000  # operations that a run records


class HostIo(NamedTuple):
    """An operation of a program: one of ``EVENTS``, at virtual seconds since the test started."""

    at: float
    host: str
    event: str
    peer: str  # the other end of a message, or ""
    is_datagram: bool
    #: For a program's write or sync, the name of the call and a hash of the source lines that made it.
    site: tuple[str, int] | None = None


class TestbedNemesis(SimNemesis):
    """Executes the schedules of a test, and describes each fault in the timeline. See ``Nemesis``."""

    __test__ = False  # keeps pytest from collecting this class

    def __init__(
        self,
        cluster: Cluster,
        operator: OperatorInjector,
        timeline: Timeline,
        on_thread_error: Callable[[str, BaseException], None],
    ) -> None:
        super().__init__(cluster, operator, timeline)
        #: The operating system of the hosts' programs.
        self.kernel = Kernel(self.sim, on_thread_error)
        #: The programs' operations since ``play`` was first called.
        self.activity: list[HostIo] = []
        #: When the test first waited for healing, in seconds since it started; None if it has not.
        self.waited_at: float | None = None
        self.kernel.on_file_io = self._on_file_io
        self._is_recording = False
        self._waits = 0  # the calls of ``wait_until_healed``
        self._busy_until = -1  # when the last scheduled fault ends, in virtual ns
        self._cause = ""  # describes the trigger of the fault that is being injected
        self._cuts: dict[tuple[str, str], int] = {}  # the links' counters before that fault
        self._delayed: Counter[int] = Counter()  # messages, by the number of the fault
        self._events: dict[int, TimelineEvent] = {}  # by id of the interval

    def attach(self, name: str) -> None:
        """Do nothing: ``on_io`` already observes every host."""

    def play(self, schedule: Schedule) -> None:
        """Schedule the faults, and arm the triggers, relative to the current time."""
        now = self.sim.engine.now
        self._is_recording = True
        for fault in schedule:
            if not fault.event:
                self._extend(fault, now + fault.at * _MS)
        super().play(schedule)

    async def wait_until_healed(self) -> None:
        """Discard the triggers that have not fired, and wait for the end of all other scheduled faults."""
        if self.waited_at is None:
            self.waited_at = self._timeline.now()
        self._waits += 1
        self._triggers.clear()
        await trio.lowlevel.checkpoint()
        while (left := self._busy_until - self.sim.engine.now) >= 0:
            await self.sim.sleep((left + 1) / SECOND)
        for link in self.sim.network.links(self.sim.hosts, self.sim.hosts):
            link.message_faults.clear()

    def stop(self) -> None:
        """End the fault phase with the test. Paused hosts resume, so that their programs can be cancelled."""
        self._healed = True
        self._active.clear()
        self._triggers.clear()
        for host in self.sim.hosts.values():
            host.disarm()
            host.paused = False

    def _extend(self, fault: Fault, begin: int) -> None:
        """Note when a fault ends, and when the last message that it delays is due."""
        delay = fault.amount if has_trait(fault, Trait.ON_SEND) else grace_period(fault)
        self._busy_until = max(self._busy_until, begin + (fault.duration + delay) * _MS)

    def on_io(self, host: str, event: str, peer: str) -> None:
        """Record a message, or a member's disk operation, and start the faults that it triggers."""
        is_datagram = event == "datagram"
        event = "send" if is_datagram else event
        for fault in self._record(HostIo(self._timeline.now(), host, event, peer, is_datagram)):
            where = describe_call_site() if event == "send" else ""
            self._fire(fault, peer, f"{host} {_ACTIONS[event]}{peer}{where}")
        if event == "send" and self._active:
            self._note_delay(host, peer)

    def _on_file_io(self, host: str, event: str, call: str, path: str) -> None:
        io = HostIo(self._timeline.now(), host, event, "", False, (call, call_site()))
        for fault in self._record(io):
            action = f"{host} calls {call} on {path}{describe_call_site()}"
            if fault.is_before:
                self._extend(fault, self.sim.engine.now)
                self._begin_with_cause(fault, f"right before {action}", CURRENT_PROCESS.get(None))
            elif event == "sync" and not fault.lag:
                self._fire_after_sync(fault, action)
            else:
                self._fire(fault, "", action)

    def _fire_after_sync(self, fault: Fault, action: str) -> None:
        """Start a fault when the sync returns, or when another thread of the host makes a call.

        An event of the engine would run while the thread waits for the disk. No crash could then follow a
        program's last sync, which may make a name durable whose data is not.
        """
        caller, waits = current_process(), self._waits

        def start() -> None:
            # During the sync, another fault may kill the caller, or the test may begin to wait for healing.
            if caller.alive and self._waits == waits:
                self._extend(fault, self.sim.engine.now)
                self._begin_with_cause(fault, f"right after {action}", caller)

        self.kernel.due_faults.setdefault(fault.host, []).append(start)

    def _record(self, io: HostIo) -> list[Fault]:
        """Record an operation that is about to happen, and return the faults that it triggers."""
        if self._is_recording and len(self.activity) < _ACTIVITY_MAX:
            self.activity.append(io)
        return self._triggers.take_due(io.host, io.event, io.peer, self.sim.engine.now)

    def _note_delay(self, host: str, peer: str) -> None:
        """Show the first messages that a slow link or sender delays."""
        for number, (interval, _) in self._active.items():
            if Trait.ON_SEND in KINDS[interval.kind].traits and interval.targets in ((host,), (host, peer)):
                self._delayed[number] += 1
                if self._delayed[number] <= _DELAYS_SHOWN:
                    self._timeline.add(
                        host, f"sends to {peer}, which will receive it {interval.amount} ms late"
                    )

    def _fire(self, fault: Fault, peer: str, action: str) -> None:
        when = self.sim.host(fault.host).disk.program_now()  # ahead of the engine after a blocking sync
        when += fault.lag * _MS
        self._extend(fault, when)
        if has_trait(fault, Trait.ON_SEND) and fault.event == "send" and not fault.lag:
            cause = f"as {fault.host} sends to {peer}" if len(fault.targets) == 1 else ""
            self._begin_with_cause(fault, cause)
            return
        is_started, caller = False, CURRENT_PROCESS.get(None)

        def start(_: object = None) -> bool:
            nonlocal is_started
            was_started, is_started = is_started, True
            lag = f"{fault.lag} ms" if fault.lag else "right"
            return not was_started and self._begin_with_cause(fault, f"{lag} after {action}", caller)

        # The event runs only when the program waits. A program that makes two renames in a row does not wait
        # between them, so its next call also starts the fault.
        self.sim.engine.at(when, start)
        if when == self.sim.engine.now and fault.event != "receive":
            self.kernel.due_faults.setdefault(fault.host, []).append(start)

    def _begin_with_cause(self, fault: Fault, cause: str, caller: Process | None = None) -> bool:
        """Start a triggered fault. ``caller`` is the process that made the triggering call, if one did."""
        if fault.kind == "kill-process" and not fault.amount and caller is not None:
            manager = caller.host.service_manager
            if manager is not None and fault.targets == (caller.host.name,):
                if (position := manager.position_of(caller)) is None:
                    return False  # it has ended in the meantime
                fault = replace(fault, amount=position + 1)
        self._cause = cause
        try:
            return self._begin(fault)
        finally:
            self._cause = ""

    def begin(self, fault: Fault) -> int | None:
        """Inject a fault now. See ``Nemesis.begin``."""
        self._cuts = self.sim.network.cuts()
        if grace := grace_period(fault):
            fault = replace(fault, amount=grace)  # so that the timeline shows the default
        return super().begin(fault)

    def _notify(self, what: str, interval: FaultInterval) -> None:
        super()._notify(what, interval)
        name = f"{interval.kind} {' '.join(interval.targets)}".strip()
        if what == "heal":
            self._timeline.add("", f"heal: {name}", "heal")
            return
        kind = KINDS[interval.kind]
        now_cut = {} if Trait.ARMED in kind.traits else self.sim.network.cuts()
        cut = [link for link, count in now_cut.items() if count > self._cuts.get(link, 0)]
        if kind.targets == "pair" and not cut:
            name = f"{interval.kind} {'->'.join(interval.targets)}"
        details = [kind.describe_amount(interval.amount), self._cause, _describe_cut(cut)]
        text = ", ".join([f"fault: {name}", *filter(None, details)])
        self._events[id(interval)] = self._timeline.add_fault(text, interval.targets or self.nodes)

    def end(self, number: int) -> bool:
        """Heal a fault injected by ``begin``. Idempotent."""
        entry = self._active.get(number)
        super().end(number)
        if entry is not None and (event := self._events.pop(id(entry[0]), None)) is not None:
            event.end = self._timeline.now()
        return True


def _describe_cut(links: list[tuple[str, str]]) -> str:
    """Return text such as "cuts a<->b a->c", or "" if there are no links."""
    both = [f"{one}<->{other}" for one, other in links if one < other and (other, one) in links]
    single = [f"{one}->{other}" for one, other in links if (other, one) not in links]
    return f"cuts {' '.join([*sorted(both), *sorted(single)])}" if links else ""
