"""A simulated world: hosts and their programs, determined by one seed.

``SimWorld`` owns the engine, the network and the hosts. A program is an async function that takes a
``World``. The supervisor starts it, records its exception, and ignores exceptions raised after it was killed.
A process inherits no context variables from the task that starts it, which may belong to another host.

A crash first invalidates all handles of the process, then cuts its sockets and its disk, and only then
cancels its tasks, so cleanup code has no visible effect.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from contextvars import Context
from functools import partial
from typing import Any, TypeAlias, TypeVar

import trio

from tercet.net.common.task_events import TaskEvent
from tercet.net.common.work_budget import WorkBudget
from tercet.net.world import CURRENT_WORLD, MemberObserver, World

from ..engine.engine import Engine
from ..engine.seeds import SchedulerHook, stream
from .clock import EPOCH_NS, HostClock, SimClock, SimIoWaker
from .compute import SimCompute
from .disk import SimDisk
from .disk_port import DiskPort
from .host import CURRENT_PROCESS, DISK_FAILURES, Host, Lifecycle, Outage, Process
from .journal import MODELS, Model
from .network import NetworkPort, SimNetwork
from .probe import SimProbe
from .user_code import HarmfulCalls, SimUserCode, abort_runaway_calls

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")
Program: TypeAlias = Callable[[World], Awaitable[object]]

_RESTART_NS = 30_000_000
_NOTE_LIFECYCLE = 0x30
# The kinds of such a note.
_STARTED = 0
_KILLED = 1
_POWER_CUT = 2
_CHILD_ENDED = 3


class SimWorld:
    """A simulated world. Call ``run`` once, and other methods before or during the run.

    Args:
        seed: Determines the entire run.
        nodes: Names of the initial hosts. ``host`` adds more.
        full_log: Store every engine record in ``engine.log``.
        scheduler_hook: See ``Engine``.
        file_system: The crash model of all disks (``sim.world.journal``). None: the seed chooses.
        epoch_ns: The wall time at virtual time 0, since 1970.
    """

    def __init__(
        self,
        seed: int,
        nodes: tuple[str, ...] = (),
        *,
        full_log: bool = False,
        scheduler_hook: SchedulerHook | None = None,
        file_system: Model | None = None,
        epoch_ns: int = EPOCH_NS,
    ) -> None:
        """Create the engine, the network and the initial hosts. No program runs yet."""
        self.seed = seed
        #: What a power cut can lose on any host.
        self.file_system: Model = file_system or stream(seed, "crash model").choice(MODELS)
        self.engine = Engine(seed, full_log=full_log, scheduler_hook=scheduler_hook)
        self.network = SimNetwork(self.engine)
        self.programs: dict[str, Program] = {}
        #: (virtual ns, host, exception) for each program or request handler that failed without being killed.
        self.failures: list[tuple[int, str, BaseException]] = []
        #: ``World.observe_member`` of the processes that start from now on.
        self.observe_member: Callable[[World, Any], AbstractContextManager[MemberObserver]] | None = None
        #: Called with the host and the exception when a program fails.
        self.on_failure: Callable[[str, BaseException], None] | None = None
        #: Receives each bug of user code that no caller gets, after a description of its source.
        self.on_unawaited_error: Callable[[str, BaseException], None] | None = None
        #: Called with the host and each event of ``World.report_task``.
        self.on_task: Callable[[str, TaskEvent], None] | None = None
        #: Called with the host and the operation when an armed crash point fires.
        self.on_crash_point: Callable[[str, str], None] | None = None
        #: Called with the host when it starts, is killed or loses power.
        self.on_lifecycle: Callable[[str, Lifecycle], None] | None = None
        #: The arguments of ``observe``, for the hosts that are created later.
        self._on_io: Callable[[str, str, str], None] | None = None
        self._on_mark: Callable[[str, str], None] | None = None
        #: Whether clients retry calls whose outcome is indeterminate.
        self.clients_retry = False
        #: Whether the armed faults of a host remain armed when it is killed or loses power.
        self.keeps_armed_faults = False
        self.harmful_calls = HarmfulCalls(self._end_and_restart)
        self.hosts: dict[str, SimMachine] = {}
        #: The wall time at virtual time 0, in ns, for the hosts that are created from now on.
        self.epoch_ns = epoch_ns
        #: Environment variables for programs started from now on.
        self.environment: dict[str, str] = {}
        #: Entered before the first program starts, and exited after the last one has ended.
        self.operating_system: AbstractAsyncContextManager[object] = nullcontext()
        self._nursery: trio.Nursery | None = None
        for name in nodes:
            self.host(name)

    # -- hosts ------------------------------------------------------------------------------------

    def host(self, name: str) -> SimMachine:
        """Return the named host, creating it if necessary."""
        host = self.hosts.get(name)
        if host is None:
            host = SimMachine(self.engine, name, len(self.hosts), self.file_system, self.epoch_ns)
            host.on_crash_point = self._carry_out_armed_fault
            host.on_io = self._on_io
            host.on_mark = self._on_mark
            self.hosts[name] = host
            self.network.hosts[name] = host
        return host

    def host_of(self, member: str) -> SimMachine:
        """Return the host of the member with this ``SimMember.name``."""
        return self.hosts[member.partition("/")[0]]

    def observe(self, on_io: Callable[[str, str, str], None], on_mark: Callable[[str, str], None]) -> None:
        """Set ``Host.on_io`` and ``Host.on_mark`` of all current and later hosts."""
        self._on_io = on_io
        self._on_mark = on_mark
        for host in self.hosts.values():
            host.on_io = on_io
            host.on_mark = on_mark

    def world_for(self, name: str) -> World:
        """Return the ``World`` of a host's current process, creating the first process if necessary."""
        host = self.host(name)
        return (host.process or self._new_main_process(host)).world

    def adopt(self, name: str) -> World:
        """Assign the current task, and the tasks it spawns from now on, to a host's process."""
        world = self.world_for(name)
        process = self.host(name).process
        assert process is not None
        CURRENT_PROCESS.set(process)
        CURRENT_WORLD.set(world)
        return world

    def _new_main_process(self, host: SimMachine) -> Process:
        host.process = self._new_process(host)
        return host.process

    def _new_process(self, host: SimMachine) -> Process:
        """Create the next process on a host, with its ``World``."""
        host.start_count += 1
        process = Process(host, host.start_count)
        clock = SimClock(process, host.clock)
        rng = SimRng(process)
        user_code = SimUserCode(
            process, host.call_records, rng.stream("user code"), self.harmful_calls, self.on_unawaited_error
        )
        process.world = World(
            name=host.name,
            clock=clock,
            net=NetworkPort(process, self.network),
            disk=DiskPort(process, host.disk),
            rng=rng,
            probe=SimProbe(process, self.failures),
            environment=self.environment,
            compute=SimCompute(clock, rng.stream("compute")),
            user_code=user_code,
            new_waker=partial(SimIoWaker, process, host.clock),
            report_bug=user_code.report_bug,
            report_task=lambda event: self._report_task(process, event),
            budget=WorkBudget(clock.monotonic),
            observe_member=self.observe_member,
            build="0+sim",
        )
        return process

    def _report_task(self, process: Process, event: TaskEvent) -> None:
        if process.alive and self.on_task is not None:  # the tasks of a killed process still unwind
            self.on_task(process.host.name, event)

    # -- running ----------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """True virtual time in seconds."""
        return self.engine.now / 1e9

    @property
    def is_running(self) -> bool:
        """Whether the main function of ``run`` has started, and has not yet ended."""
        return self._nursery is not None

    async def sleep(self, seconds: float) -> None:
        """Sleep in true virtual time."""
        await self.engine.sleep(seconds)

    def run(self, main: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run ``await main(*args)`` in this world, and cancel all programs when it returns."""
        with abort_runaway_calls(self.engine):
            result: T = self.engine.run(self._main, main, args)
        return result

    async def _main(self, main: Callable[..., Awaitable[T]], args: tuple[Any, ...]) -> T:
        """Run ``main`` with a nursery for the programs, and end all processes when it returns or raises."""
        outcome: list[T] = []
        error: BaseException | None = None
        async with self.operating_system, trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                outcome.append(await main(*args))
            except BaseException as raised:  # re-raised outside the nursery, which would wrap it
                error = raised
            finally:
                self._nursery = None
                self._end_all_processes()
                nursery.cancel_scope.cancel()
        if error is not None:
            raise error
        return outcome[0]

    def abort(self, error: BaseException) -> None:
        """End the run with ``error``. All processes die, so that no shielded task can delay the end."""
        self.engine.fail(error)
        self._end_all_processes()

    def _end_all_processes(self) -> None:
        for host in self.hosts.values():
            for process in host.processes:
                process.die()

    def start(self, name: str, program: Program) -> Process:
        """Start ``program`` on a host that has no running program. ``restart`` starts the same program."""
        host = self.host(name)
        if self._nursery is None:
            raise RuntimeError("the simulation is not running")
        # ``world_for`` creates a live process that runs no program. Such a process is simply replaced.
        has_program = name in self.programs
        if has_program and self.running(name):
            raise RuntimeError(f"{name} is already running a program")
        self.programs[name] = program
        host.is_restart_due = False
        host.up = True
        if self.on_lifecycle is not None:
            self.on_lifecycle(name, Lifecycle.START)
        process = self._new_main_process(host)
        self._add_to_digest(_STARTED, host, process.number)
        start_task = partial(self._nursery.start_soon, name=f"{name}#{process.number}")
        Context().run(start_task, self._supervise, process, program)
        return process

    def spawn(self, name: str, run: Callable[[Process], Awaitable[object]], task_name: str) -> Process:
        """Start ``run`` in a new child of a host's main process. ``run`` must catch its exceptions.

        The child lasts until ``end_process`` ends it, or until the host is killed.
        """
        host = self.host(name)
        assert self._nursery is not None
        process = self._new_process(host)
        self._assign_pid(process)
        host.children.append(process)
        context = Context()
        context.run(CURRENT_PROCESS.set, process)
        context.run(CURRENT_WORLD.set, process.world)
        context.run(partial(self._nursery.start_soon, name=task_name), run, process)
        return process

    def _assign_pid(self, process: Process) -> None:
        """Give a child process the next PID of its host.

        Linux counts PIDs from the start at each boot, so a program can get the PID of its predecessor. The
        seed lets that happen after half of the reboots.
        """
        host = process.host
        if host.has_rebooted and stream(self.seed, "pids", f"{host.name}/{process.number}").random() < 0.5:
            host.last_pid = host.pid_at_boot
        host.has_rebooted = False
        host.last_pid += 1
        process.pid = host.last_pid

    def end_process(self, process: Process, fatal_signal: str = "") -> None:
        """End one child process, if it is alive. The kernel closes its connections and releases its locks."""
        if process.alive:
            if process.before_end is not None:
                process.before_end()
            process.alive = False
            process.fatal_signal = fatal_signal
            process.host.children.remove(process)
            self._add_to_digest(_CHILD_ENDED, process.host, process.number)
            self._close_resources(process, silent=False)
            process.die()
            process.scope.cancel()

    async def _supervise(self, process: Process, program: Program) -> None:
        """Run a host's program. Record its failure unless it was killed, and honor ``Process.restarts``."""
        host = process.host
        CURRENT_PROCESS.set(process)
        CURRENT_WORLD.set(process.world)
        try:
            with process.scope:
                await program(process.world)
        except BaseException as error:
            # These end the whole run, and are no failure of the program.
            if self.engine.aborting or _is_exit_request(error):
                raise
            if process.alive:
                process.error = error
                self.failures.append((self.engine.now, host.name, error))
                if self.on_failure is not None:
                    self.on_failure(host.name, error)
        finally:
            if process.alive:
                process.alive = False
                self._close_resources(process, silent=False)
            process.done.set()
        if process.restarts and process.error is not None:
            self.restart(host.name)

    # -- process lifecycle ------------------------------------------------------------------------

    def running(self, name: str) -> bool:
        process = self.host(name).process
        return process is not None and process.alive

    def kill(self, name: str) -> bool:
        """Kill all processes (``kill -9``). Their writes are preserved and their sockets are closed.

        Return False if the host's program was not running.
        """
        return self._kill_processes(self.host(name), cuts_power=False)

    def crash(self, name: str, mode: str | None = None) -> bool:
        """Cut the host's power. Unsynced writes are lost, kept or torn (``mode``, see ``SimDisk.power_cut``).

        Return False if the host was already off.
        """
        return self._kill_processes(self.host(name), cuts_power=True, mode=mode)

    def restart(self, name: str) -> Process | None:
        """Power on and restart the program. Return None if it is running or the host is out of service.

        During an outage, also return None, and restart the program when the last outage ends.
        """
        host = self.host(name)
        if not host.in_service or (host.process is not None and host.process.alive):
            return None
        if not host.may_start:
            host.is_restart_due = True
            return None
        return self.start(name, self.programs[name])

    def add_outage(self, name: str, outage: Outage) -> Callable[[], None]:
        """Keep a host in a state, whatever other outages begin or end. Return the function that ends this."""
        host = self.host(name)
        host.outages.append(outage)
        if outage is Outage.REFUSING:
            host.refuses = True
        elif outage is Outage.PAUSED:
            host.pause()
        elif outage is Outage.FAILED or self._kill_processes(host, cuts_power=outage is Outage.POWERED_OFF):
            host.is_restart_due = True
        return partial(self._remove_outage, host, outage)

    def _remove_outage(self, host: Host, outage: Outage) -> None:
        host.outages.remove(outage)
        if outage in host.outages:
            return
        if outage is Outage.REFUSING:
            host.refuses = False
        elif outage is Outage.PAUSED:
            host.resume()
        elif outage is Outage.POWERED_OFF and host.in_service:
            host.up = True
        if host.is_restart_due:
            self.restart(host.name)

    def pause(self, name: str) -> None:
        """Pause the program, like SIGSTOP. The kernel keeps receiving."""
        self.host(name).pause()

    def resume(self, name: str) -> None:
        self.host(name).resume()

    def _kill_processes(
        self, host: SimMachine, *, cuts_power: bool, mode: str | None = None, died_at: int | None = None
    ) -> bool:
        """Kill a host's processes, and perhaps cut its power. Return False if there was nothing to end.

        Args:
            mode: For ``SimDisk.power_cut``.
            died_at: The time of death of a program that runs ahead of virtual time; None means now. Its later
                operations are rolled back.
        """
        main = host.process
        is_running = main is not None and main.alive
        loses_power = cuts_power and host.up
        if not is_running and not loses_power:
            return False
        if self.on_lifecycle is not None:
            self.on_lifecycle(host.name, Lifecycle.POWER_CUT if cuts_power else Lifecycle.KILL)
        # The order matters. The processes are dead before their sockets and the disk change, and their tasks
        # are woken last, so that no cleanup code has an effect.
        processes = host.processes
        host.children = []
        for process in processes:
            if process.alive:
                process.ended = self.engine.now if died_at is None else died_at
                host.stalled_until = 0  # no longer ahead of virtual time
            process.alive = False
        for process in processes:
            self._close_resources(process, silent=cuts_power)
        if main is not None and main.ended is not None:
            host.disk.die_at(main.ended)  # rolls back the operations that it made ahead of virtual time
        if cuts_power:
            host.up = False
            host.has_rebooted = True
            host.disk.power_cut(mode)
        else:
            host.disk.interrupt_writes()
        self._add_to_digest(_POWER_CUT if cuts_power else _KILLED, host)
        if not self.keeps_armed_faults:
            host.disarm()
        host.clear_deferred()
        for process in processes:
            process.die()
            process.scope.cancel()
        return True

    def _end_and_restart(self, process: Process) -> None:
        """End the process that is running now. A supervisor starts its program again."""
        host = self.hosts[process.host.name]
        died_at = max(self.engine.now, host.stalled_until)
        self._kill_processes(host, cuts_power=False, died_at=died_at)
        self.engine.at(died_at + _RESTART_NS, lambda name: bool(self.restart(name)), host.name)

    def _close_resources(self, process: Process, *, silent: bool) -> None:
        """Close a process's resources and release its locks. With ``silent``, its peers get no FIN."""
        for resource in list(process.resources.values()):
            resource.cut(reset=False, silent=silent)
        process.resources.clear()
        process.locks.clear()

    def _add_to_digest(self, kind: int, host: Host, process_number: int = 0) -> None:
        """Record the start or the end of one process or, without its number, of all processes of a host."""
        self.engine.note(_NOTE_LIFECYCLE, host.index, process_number << 8 | kind)

    def _carry_out_armed_fault(self, host: Host, operation: str) -> None:
        """Carry out an armed fault: a pause for "step", nothing for a disk failure, or else a power cut.

        Then notify ``on_crash_point``, unless the host was already off. The disk itself raises a disk
        failure.
        """
        if operation == "step":
            host.pause()
        elif operation not in DISK_FAILURES:
            died_at = max(self.engine.now, host.stalled_until)  # a blocked program runs ahead of virtual time
            has_crashed = self._kill_processes(self.hosts[host.name], cuts_power=True, died_at=died_at)
            if not has_crashed:
                return
        if self.on_crash_point is not None:
            self.on_crash_point(host.name, operation)


def _is_exit_request(error: BaseException) -> bool:
    """Return whether the error is or contains a ``KeyboardInterrupt`` or a ``SystemExit``."""
    if isinstance(error, BaseExceptionGroup):
        return any(_is_exit_request(inner) for inner in error.exceptions)
    return isinstance(error, KeyboardInterrupt | SystemExit)


class SimMachine(Host):
    """A host on which ``SimWorld`` starts programs. ``index`` numbers the hosts of a world from 0."""

    def __init__(self, engine: Engine, name: str, index: int, file_system: Model, epoch_ns: int) -> None:
        super().__init__(engine, name, index)
        self.disk = SimDisk(engine, self, file_system)
        self.clock = HostClock(engine, self, epoch_ns)
        self.call_records: dict[str, bytes] = {}  # see ``UserCode``; disk faults do not affect them


class SimRng:
    """The ``Rng`` interface: one stream per purpose, host and process, so a restart gets new values."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._streams: dict[str, random.Random] = {}

    def stream(self, purpose: str) -> random.Random:
        generator = self._streams.get(purpose)
        if generator is None:
            process = self._process
            host = process.host
            generator = stream(host.engine.seed, f"program/{purpose}", f"{host.name}/{process.number}")
            self._streams[purpose] = generator
        return generator
