"""The nemesis of a simulated test. It records the programs' I/O, and starts faults at their file calls."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from zlib import crc32

import trio
from msgspec import Struct
from msgspec.structs import replace

from tercet.net.common.task_events import CURRENT_TASK

from ..cluster import IS_IN_MEMBER, Cluster, SimMember
from ..engine.engine import SECOND
from ..faults.catalog import KINDS, Fault, Schedule, Trait, has_trait
from ..faults.composition import ComposingNemesis
from ..faults.cues import Cue, changed_fields, message_kind
from ..faults.kind import grace_period
from ..faults.nemesis import OperatorInjector
from ..faults.operator import Heal, Job, Operator
from ..faults.storm import Storm
from ..host_os.fs.host_disk import HostDisk
from ..host_os.kernel import Kernel, current_process
from ..protocols.grpc import describe_call
from ..recording.timeline import SourceLine, Timeline
from ..world.host import CURRENT_PROCESS, Process
from .call_site import call_site, call_stack, describe_call_site, is_relayed_send
from .own_code import responsible_line

_MS: Final = 1_000_000
_ACTIVITY_MAX: Final = 100_000  # operations that a run records
#: The current task runs a remote method, or descends from one that does.
IS_IN_REMOTE_TASK: Final = ContextVar("in a remote task", default=False)


class Sender(NamedTuple):
    """The code that has sent a message."""

    program: str  # the name of the function or command that the test has started
    call_stack: int  # see ``call_stack``
    place: str  # see ``describe_call_site``
    is_task: bool  # it belongs to a task of ``spread``, ``work`` or ``serve``
    is_remote_task: bool = False  # only for an await: that task is one of ``serve``
    is_relayed: bool = False  # the message has packets of calls between processes


class HostIo(Struct, frozen=True, gc=False):
    """An operation of a program: one of ``IO_EVENTS``, at virtual seconds since the test started.

    A search keeps tens of thousands for each run. They form no cycles, so the garbage collector skips them.
    """

    at: float
    host: str
    event: str
    peer: str  # the other end of a message, the caller of a remote task, or ""
    is_datagram: bool
    #: For a program's write or sync, the name of the call and a hash of the source lines that made it.
    site: tuple[str, int] | None = None
    #: For a write, a sync or a send with a ``sender``, the line of the user's own code that caused it.
    line: SourceLine | None = None
    faults: tuple[str, ...] = ()  # the kinds of fault that can fail this call
    sender: Sender | None = None  # of an await, a remote call or, in a run that lists its requests, a send
    is_of_member: bool = False  # a member has made it, and not the program that embeds the member


class QueuedFault:
    """A fault of the test that has just joined the queue of a link or a disk, to wait for an operation."""

    def __init__(self, number: int, queue: list[Any]) -> None:
        self.number = number
        self.queue = queue
        self.entry = queue[-1]
        self.is_discarded = False

    def is_waiting(self) -> bool:
        return any(entry is self.entry for entry in self.queue)

    def has_fired(self) -> bool:
        return not self.is_waiting() and not self.is_discarded


class TestbedNemesis(ComposingNemesis):
    """Executes the schedules of a test. ``on_thread_error`` receives the errors of the programs' threads."""

    __test__ = False  # keeps pytest from collecting this class

    def __init__(
        self,
        cluster: Cluster,
        operator: OperatorInjector,
        timeline: Timeline,
        on_thread_error: Callable[[str, BaseException], None],
    ) -> None:
        """Also create the kernel, whose file calls can trigger faults."""
        super().__init__(cluster, operator, timeline)
        #: The operating system of the hosts' programs.
        self.kernel = Kernel(self.sim, on_thread_error)
        #: The programs' operations since ``play`` was first called.
        self.activity: list[HostIo] = []
        #: When ``wait_until_healed`` first discarded the triggers, in seconds since the start, or None.
        self.waited_at: float | None = None
        #: Whether to record which code sends each message.
        self.records_senders = False
        #: Whether to record which code makes each file call.
        self.records_sites = True
        #: Chooses further faults during the run, or is None.
        self.storm: Storm | None = None
        #: The cues until the test waits for healing, or None if they are not recorded.
        self.cues: list[Cue] | None = None
        #: The faults that were skipped because they need standalone members.
        self.unsupported: list[Fault] = []
        #: Whether a scheduled fault has been due, so that the test cannot know the state of its hosts.
        self.has_played = False
        #: The test's own faults at a message or a file call, in order of injection.
        self.queued_faults: list[QueuedFault] = []
        self.kernel.on_file_io = self._on_file_io
        self.kernel.fired_faults = self.fired
        self._is_recording = False
        self._started_at_ns = 0  # the first call of ``play``
        self._schedule_length = 0  # of that call
        self._is_calm = False  # the test has begun to wait for healing, or has ended
        self._senders: dict[tuple[str, int], Sender] = {}  # a cache, by program and call stack
        self._wait_count = 0  # the calls of ``wait_until_healed``
        self._fault_phase_end_ns = -1  # when the last scheduled fault ends, in virtual time

    def play(self, schedule: Schedule) -> None:
        """Schedule the faults, and arm the triggers, relative to the current time."""
        now = self.sim.engine.now
        if not self._is_recording:
            self._started_at_ns = now
            self._schedule_length = len(schedule)
        self._is_recording = True
        for fault in schedule:
            # The end of a fault with a trigger is known only when that fires.
            if not fault.event:
                self._extend_fault_phase(fault, now + fault.at * _MS)
        super().play(schedule)

    def begin_own(self, fault: Fault) -> int | None:
        """Also add the fault to ``queued_faults`` if it waits for a message or a file call."""
        number = super().begin_own(fault)
        if number is None:
            return None
        acts_on = KINDS[fault.kind].acts_on
        if acts_on == "file call":
            self.queued_faults.append(QueuedFault(number, self.sim.hosts[fault.targets[0]].disk.call_faults))
        elif acts_on in ("message", "datagram"):
            [link] = self.sim.network.links(fault.targets[:1], fault.targets[1:])
            self.queued_faults.append(QueuedFault(number, link.message_faults))
        return number

    async def wait_until_healed(self) -> None:
        """Wait for the end of the faults that have started or have a start time, and discard the others.

        Then wait until TCP has retransmitted what they have held up, which takes up to 120 s.
        """
        self._is_calm = True
        self._fault_phase_end_ns = max(self._fault_phase_end_ns, self.kernel.preemptor.end_stalls())
        if self.sim.engine.now > self._fault_phase_end_ns:
            self._discard_triggers()
        await trio.lowlevel.checkpoint()
        # Triggers still fire, so that a fault can hit the takeover from a paused host. The extra nanosecond
        # lets the event that ends the last fault run first.
        while self.sim.engine.now <= self._fault_phase_end_ns:
            await self.sim.sleep((self._fault_phase_end_ns - self.sim.engine.now + 1) / SECOND)
        self._discard_triggers()
        self._discard_queued_faults()
        links = self.sim.network.links(self.sim.hosts, self.sim.hosts)
        # TCP backs off: after a partition of 90 s, a connection stays silent for another 12 s, and in the
        # worst case for 120 s. A test that waits for a recovery should not have to know that.
        retransmissions = (link.retransmits_until for link in links if not link.dead)
        remaining_ns = max(retransmissions, default=0) - self.sim.engine.now
        if remaining_ns > 0:
            await self.sim.sleep(remaining_ns / SECOND)

    def _discard_queued_faults(self) -> None:
        """Discard the faults that wait for a message or a file call, except the test's own active ones."""
        own_faults = [fault for fault in self.queued_faults if fault.is_waiting()]
        for link in self.sim.network.links(self.sim.hosts, self.sim.hosts):
            link.message_faults.clear()
        for host in self.sim.hosts.values():
            host.disk.call_faults.clear()
        for fault in own_faults:
            if fault.number in self._active:
                fault.queue.append(fault.entry)
            else:
                fault.is_discarded = True

    def _discard_triggers(self) -> None:
        if self.waited_at is None:
            self.waited_at = self.timeline.now()
        # This cancels the faults that wait for the end of a sync; see ``_fire_after_sync``.
        self._wait_count += 1
        self._triggers.clear()

    def stop(self) -> None:
        """End the fault phase with the test. Paused hosts resume, so that their programs can be cancelled."""
        self._healed = True
        self._is_calm = True
        self._active.clear()
        self._triggers.clear()
        for host in self.sim.hosts.values():
            host.disarm()
            host.paused = False

    def _begin_scheduled(self, fault: Fault) -> bool:
        """Also note the hosts with disk faults, and keep the calling thread from being suspended meanwhile.

        A thread that was suspended and then killed while it injects a fault would never schedule its end.
        """
        self.has_played = True
        kind = KINDS[fault.kind]
        if kind.acts_on == "file call" or kind.for_programs:
            self.kernel.hosts_with_disk_faults.update(self._resolve_targets(fault) or fault.targets)
        was_injecting = self.kernel.is_injecting_fault
        self.kernel.is_injecting_fault = True
        try:
            return super()._begin_scheduled(fault)
        finally:
            self.kernel.is_injecting_fault = was_injecting

    def _expect_exit_after_disk_failure(self, name: str, operation: str) -> None:
        super()._expect_exit_after_disk_failure(name, operation)
        if CURRENT_PROCESS.get(None) is not None:  # a program that embeds a member may now exit
            self.kernel.state().has_disk_error = True

    def _extend_fault_phase(self, fault: Fault, begin_ns: int) -> None:
        """Make ``wait_until_healed`` wait for a fault's end, and for the last message that it delays."""
        delay_ms = fault.amount if has_trait(fault, Trait.ON_SEND) else grace_period(fault)
        end_ns = begin_ns + (fault.duration + delay_ms) * _MS
        self._fault_phase_end_ns = max(self._fault_phase_end_ns, end_ns)

    def on_io(self, host: str, event: str, peer: str) -> None:
        """Record a message, or a member's disk operation, and start the faults that it triggers."""
        # Triggers count a datagram as a send. Only the recorded operation distinguishes them.
        is_datagram = event == "datagram"
        event = "send" if is_datagram else event
        is_of_member = not peer or IS_IN_MEMBER.get() or host in self._cluster.names
        io = HostIo(self.timeline.now(), host, event, peer, is_datagram, is_of_member=is_of_member)
        if self.records_senders and event == "send" and not is_of_member:
            io = replace(io, line=responsible_line(self.kernel), sender=self._sender())
        self._record_io(io)
        if event == "send" and (self.storm or self.cues is not None or "message" in self._triggers.events):
            self._on_message(host, peer)
        self.on_event(host, event, peer)

    def _on_message(self, host: str, receiver: str) -> None:
        """Start the faults that the kind of a message triggers."""
        link = self.sim.network.link(self.sim.hosts[host], self.sim.hosts[receiver])
        kind = message_kind(link.payload)
        self._on_cue(host, "message", kind, receiver)
        self.on_event(host, "message", kind)

    def on_change(self, host: str, old: dict[Any, Any], new: dict[Any, Any]) -> None:
        """Start the faults that a change of a host's exposed state triggers."""
        if self.storm or self.cues is not None or "change" in self._triggers.events:
            for field in changed_fields(old, new):
                self._on_cue(host, "change", field)
                self.on_event(host, "change", field)

    def _on_cue(self, host: str, event: str, detail: str = "", receiver: str = "") -> None:
        """Record a cue, and add the storm's faults for it. The triggers must count its event afterward."""
        if not self._is_recording or self._is_calm:
            return
        cue = Cue(self.sim.engine.now - self._started_at_ns, host, event, detail, receiver)
        if self.cues is not None and len(self.cues) < _ACTIVITY_MAX:
            self.cues.append(cue)
        if self.storm is None:
            return
        first_position = self._schedule_length + len(self.storm.faults)
        for position, fault in enumerate(self.storm.react(cue), first_position):
            self._positions[fault] = position
            if fault.event:
                self._triggers.add_due(fault)
            else:
                begin_ns = self._started_at_ns + fault.at * _MS
                self._extend_fault_phase(fault, begin_ns)
                self.sim.engine.at(begin_ns, self._begin_scheduled, fault)

    def on_local_call(self, event: str, path: str, request: bytes) -> None:
        """Record a "call" to the caller's embedded member or its "return", and start the faults before it."""
        caller = CURRENT_PROCESS.get()
        if not caller.alive:
            return
        host = caller.host.name
        io = HostIo(self.timeline.now(), host, event, peer=host, is_datagram=False)
        if self.records_senders and event == "call":
            io = replace(io, line=responsible_line(self.kernel), sender=self._sender())
        self._record_io(io)
        for fault in self._take_due(host, event, peer="") if event in self._triggers.events else ():
            method = describe_call(path, request, response=None).pattern
            action = f"the request {method} of {host} {'starts' if event == 'call' else 'returns'}"
            if fault.lag:
                self._fire(fault, action)
            else:
                self._begin_triggered(fault, f"right before {action}", caller)

    def on_await(self, lines: list[SourceLine]) -> None:
        """Record that an observed task waits at these lines, and start the faults that this triggers."""
        caller = CURRENT_PROCESS.get()
        if not caller.alive:
            return
        host = caller.host.name
        place = f" in {', called from '.join(map(str, reversed(lines)))}"
        program = caller.name.partition("#")[0]
        sender = Sender(program, crc32(place.encode()), place, True, is_remote_task=IS_IN_REMOTE_TASK.get())
        self._record_io(HostIo(self.timeline.now(), host, "await", host, is_datagram=False, sender=sender))
        for fault in self._take_due(host, "await", peer=""):
            self._fire(fault, f"a task of {host} begins to wait{place}")

    def on_remote_start(self, method: str, caller: str, sender: Sender) -> None:
        """Record that a method starts for the host ``caller``, and start the faults that this triggers."""
        host = CURRENT_PROCESS.get().host.name
        self._record_io(HostIo(self.timeline.now(), host, "remote-start", caller, False, sender=sender))
        for fault in self._take_due(host, "remote-start", caller):
            self._fire(fault, f"{host} starts {method} for {caller}")

    def on_remote_end(self, method: str, caller: str) -> None:
        """Record that a method has ended, and start the faults that precede its reply."""
        callee = CURRENT_PROCESS.get()
        host = callee.host.name
        self._record_io(HostIo(self.timeline.now(), host, "remote-end", caller, is_datagram=False))
        for fault in self._take_due(host, "remote-end", caller):
            action = f"{host} replies to {method} of {caller}"
            if fault.lag:
                self._fire(fault, action)
            else:
                self._begin_triggered(fault, f"right before {action}", callee)

    def operate(self, job: Job, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
        """Leave the standalone members to the operator. An embedded one may have no port for it."""
        cluster = self._cluster
        if cluster.names and set(targets) <= set(cluster.names):
            return super().operate(job, fault, targets)
        if job.run in (Operator.wipe, Operator.replace):
            member = cluster.registered.get(targets[0])
            if member is not None and member.config.peers:
                return self._restart_without_data(member, cuts_power=job.run is Operator.replace)
        if job.run not in (Operator.move_leader, Operator.shut_down):
            if not cluster.names:
                self.unsupported.append(fault)
            return None
        members = cluster.registered.values()
        target = next((item for item in members if item.host.name in targets and item.is_running), None)
        if target is None:
            return None
        if job.run is Operator.shut_down:
            restart = KINDS["terminate"].inject(self, replace(fault, kind="terminate"), targets)
            if restart is not None:
                restart()
            return restart
        for leader in members:
            if leader.is_leader and leader.cluster_id == target.cluster_id and leader is not target:
                cluster.replicas[leader.name].transfer_leadership(target.member_id)
                return lambda: None
        return None

    def _restart_without_data(self, member: SimMember, *, cuts_power: bool) -> Heal | None:
        """Make an embedded member replace itself. Return None unless it and a quorum of the others run."""
        if not member.is_running or member.replica is None:
            return None
        voters = {voter.id for voter in member.replica.machine.members.voters()}
        running = {other.member_id for other in self._cluster.registered.values() if other.is_running}
        if 2 * len((voters & running) - {member.member_id}) <= len(voters):
            return None
        host = member.host
        stop = self.sim.crash if cuts_power else self.sim.kill
        stop(host.name)
        assert isinstance(host.disk, HostDisk)
        host.disk.erase(member.config.paths.wal)
        host.disk.erase(member.config.paths.member)
        self.sim.restart(host.name)
        return lambda: None

    def _sender(self) -> Sender:
        """Return the code that is sending a message."""
        thread = self.kernel.running_thread
        process = CURRENT_PROCESS.get(None) if thread is None else thread.process
        # The second program with the same name on a host is called "name#2".
        program = "" if process is None else process.name.partition("#")[0]
        if is_relayed_send():
            return Sender(program, 0, "", is_task=False, is_relayed=True)
        key = (program, call_stack())
        if key not in self._senders:
            self._senders[key] = Sender(*key, describe_call_site(), is_task=bool(CURRENT_TASK.get()))
        return self._senders[key]

    def _fire_before_send(self, fault: Fault, peer: str) -> None:
        super()._fire_before_send(fault, peer)
        # A thread waits for the end of a pause only if its next system call finds a due fault. This fault has
        # started already, so add a placeholder that does nothing.
        self.kernel.due_faults.setdefault(fault.host, []).append(lambda: None)

    def _on_file_io(self, host: str, event: str, call: str, path: str, faults: tuple[str, ...]) -> None:
        """Record a program's write or sync, and start the faults that it triggers.

        ``faults`` has the kinds of fault that can fail this call.
        """
        line = responsible_line(self.kernel) if self.records_sites else None
        site = (call, call_site() if self.records_sites else 0)
        now = self.timeline.now()
        self._record_io(
            HostIo(now, host, event, peer="", is_datagram=False, site=site, line=line, faults=faults)
        )
        if event == "sync":
            self._on_cue(host, event)
        for fault in self._take_due(host, event, peer=""):
            line = line or responsible_line(self.kernel)
            cannot_fail_this_call = KINDS[fault.kind].acts_on == "file call" and fault.kind not in faults
            if fault.is_before and cannot_fail_this_call:
                continue  # it would fail a later call, and the report would name this one
            action = f"{host} calls {call} on {path}{describe_call_site(line)}"
            if fault.is_before:
                self._begin_triggered(fault, f"right before {action}", CURRENT_PROCESS.get(None))
            elif event == "sync" and not fault.lag:
                self._fire_after_sync(fault, action)
            else:
                self._fire(fault, action)

    def _fire_after_sync(self, fault: Fault, action: str) -> None:
        """Start a fault when the sync returns, or when another thread of the host makes a call.

        An event of the engine would run while the thread waits for the disk. No crash could then follow a
        program's last sync, which may make a name durable whose data is not.
        """
        caller = current_process()
        wait_count = self._wait_count

        def start() -> None:
            # During the sync, another fault may kill the caller, or the test may begin to wait for healing.
            if caller.alive and self._wait_count == wait_count:
                self._begin_triggered(fault, f"right after {action}", caller)

        self.kernel.due_faults.setdefault(fault.host, []).append(start)

    def _record_io(self, io: HostIo) -> None:
        """Record an operation that is about to happen."""
        if self._is_recording and len(self.activity) < _ACTIVITY_MAX:
            self.activity.append(io)

    def _describe_caller(self, event: str) -> str:
        return describe_call_site() if event == "send" else ""

    def _schedule(self, fault: Fault, when: int, start: Callable[..., bool]) -> None:
        self._extend_fault_phase(fault, when)
        super()._schedule(fault, when, start)
        # The engine runs the scheduled event only when the program waits. A program that makes two renames in
        # a row does not wait between them, so a fault that is due now also starts at the program's next call.
        if when == self.sim.engine.now and fault.event != "receive":
            self.kernel.due_faults.setdefault(fault.host, []).append(start)

    def _begin_triggered(self, fault: Fault, cause: str, caller: Process | None) -> bool:
        """Also make ``kill-process`` with the amount 0 kill the process that has caused the event."""
        self._extend_fault_phase(fault, self.sim.engine.now)
        if KINDS[fault.kind].acts_on == "one program" and not fault.amount and caller is not None:
            manager = caller.host.service_manager
            if manager is not None and fault.targets == (caller.host.name,):
                position = manager.position_of(caller)
                if position is None:
                    return False  # it has ended in the meantime
                # The amount counts processes from 1, and the position from 0.
                aimed = replace(fault, amount=position + 1)
                self._positions[aimed] = self._positions[fault]
                fault = aimed
        return super()._begin_triggered(fault, cause, caller)
