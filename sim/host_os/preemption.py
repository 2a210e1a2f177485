"""Preempt threads at calls that need not block, and inside the code under test.

A *site* is a line of the code under test, with what happens there: a call of a lock, queue, file or socket,
the start of a function, the return from a built-in function, or the end of a loop's iteration. The last three
are close to where CPython can release the GIL. The GIL prevents races on other lines.

The seed preempts the n-th visit of a site with a probability of about rate / n. So the length of a run need
not be known, and a hot loop does not use up the preemptions. Each site has its own random sequence, so a
cache that is warm in one process and cold in another does not shift the decisions at other sites.

A *stall* is a preemption that lasts up to many seconds, as after SIGSTOP or during swapping. It holds back
one thread or all threads of one process, while the other processes of the host go on. It counts as a pause.

Terms: a *visit* is one execution of a site. A *schedule* is a list of faults that a run must inject, as in a
replay; otherwise the seed chooses. A preempted thread either sleeps for some virtual time, or sits out
*rounds*, in each of which all other runnable threads and tasks run until they wait.

Source: Musuvathi et al., "Finding and reproducing Heisenbugs in concurrent programs", OSDI 2008.
"""

from __future__ import annotations

import dis
import importlib._bootstrap
import re
import sys
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Flag, auto
from functools import lru_cache
from hashlib import blake2b
from os.path import basename
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import trio

from ..engine.engine import Engine
from ..engine.escape_guard import is_guarded_thread, is_importing
from ..faults.kind import Fault
from ..world.host import Process

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "HARNESS", "LIBRARY", "ORIGINS", "SIMULATOR", "STALL_PROCESS", "STALL_THREAD", "TESTED", "Preempt",
    "Preemption", "Preemptor", "locate", "tested_frame",
]  # fmt: skip

# The *origin* of a module says whose code it is. These are plain integers, because an enum would be slower.
TESTED: Final = 0  # the code under test, including third-party packages
LIBRARY: Final = 1  # the standard library, Trio, and Tercet outside the simulator
SIMULATOR: Final = 2
HARNESS: Final = 3  # runs the test; what it does must not affect the run
_HARNESS: Final = (
    "trio._core.", "importlib._bootstrap.", "_frozen_importlib.", "_pytest.", "hypothesis.",
    "coverage.", "execnet.", "tercet.sim.host_os.commands.seeded_hash.",
)  # fmt: skip
_LIBRARIES: Final = frozenset({*sys.stdlib_module_names, "tercet", "trio", "outcome", "sniffio"})
#: The seed chooses one rate for a run, and preempts the n-th visit of a site with probability rate / n.
_RATES: Final = (1.0, 0.3, 0.1, 0.03)
#: The longest delay, which is CPython's switch interval. The shortest is a thousandth of it.
_DELAY_MICROSECONDS: Final = 5000
_DELAY_RANGE: Final = 1000  # the ratio of the longest delay to the shortest
_NS_PER_MICROSECOND: Final = 1000
#: The part of a run's preemptions at calls that become stalls. The seed chooses one.
_STALL_SHARES: Final = (0.6, 0.2, 0.06, 0.02)
_STALLS_MAX: Final = 3  # that the seed chooses in a run
#: The range of a stall in ms. Its end is that of the search's longest pauses.
_STALL_MS: Final = (256, 16_384)
STALL_THREAD: Final = "stall-thread"
STALL_PROCESS: Final = "stall-process"
#: The stand-ins for file and SQLite calls.
_FILE_CALLS: Final = (
    "tercet.sim.host_os.fs.",
    "tercet.sim.host_os.databases.",
    "tercet.sim.host_os.io.descriptors",
)
_ROUNDS: Final = 3  # the seed chooses fewer extra rounds than this
_PREEMPTIONS_MAX: Final = 1000  # that the seed chooses in a run
_EVENTS_MAX: Final = 50_000  # the profile and trace events that a run looks at
#: The prefixes of the actions at sites inside Python code. All other actions are names of calls.
_IN_CODE: Final = ("enter-", "after-")
_ITERATION: Final = "after-iteration"
#: Modules that call the code under test on its own behalf: its main function, and its constructors.
_WRAPPERS: Final = (
    "tercet.sim.testbed.host",
    "tercet.sim.host_os.commands.main",
    "tercet.sim.host_os.commands.children",
    "tercet.sim.host_os.commands.gunicorn_workers",
    "tercet.sim.host_os.commands.multiprocess",
    "tercet.sim.host_os.process.hashes",
)
_imports_in_progress: Final = vars(importlib._bootstrap)["_module_locks"]

#: The file, the line, and the action there, such as "acquire" or "enter-work".
_SiteKey: TypeAlias = tuple[str, int, str]


class Preempt(Flag):
    """Where the seed preempts threads."""

    NEVER = 0
    CALLS = auto()  # at the calls of locks, queues, files and sockets
    CODE = auto()  # also inside the code under test, which is several times slower
    DELAYS = auto()  # a preempted thread loses 5 µs to 5 ms; otherwise it does so only at some file calls
    STALLS = auto()  # a few preemptions at calls last up to 16 s


class Preemption(Fault, frozen=True, order=True):
    """Preempts a thread of the host ``targets[0]`` for ``amount`` µs, at its ``count``-th visit of ``site``.

    ``thread`` numbers the threads that the host has started. Both numbers start at 1. A site has the form
    ``jobs.py:31:acquire``. The kind is "preempt", ``STALL_THREAD`` or ``STALL_PROCESS``, and ``at`` is 0.

    The thread continues when all others wait or have been preempted after it. ``duration`` is not a time, but
    the number of further such rounds that it sits out.
    """

    thread: int = 1
    site: str = ""

    @property
    def is_stall(self) -> bool:
        """Whether this is a stall, which is skipped once the test has waited for healing."""
        return self.kind != "preempt"


class Preemptible(Protocol):
    """The part of ``HostThread`` that the preemptor uses."""

    process: Process
    thread: threading.Thread
    main: threading.Thread
    name: str
    key: tuple[str, int]
    is_preemptible: bool
    preempted_at: str | None

    def can_be_preempted(self) -> bool: ...

    def give_way(self, function: Callable[..., Awaitable[object]], *args: Any) -> None: ...


class _Origins(dict[Any, int]):
    """Maps a module's name to ``TESTED``, ``LIBRARY``, ``SIMULATOR`` or ``HARNESS``."""

    def __missing__(self, module: Any) -> int:
        """Classify a module on its first lookup, and cache the result."""
        name = f"{module}."
        if name.startswith(_HARNESS):
            origin = HARNESS
        elif name.startswith("tercet.sim."):
            origin = SIMULATOR
        # The generated ``__new__`` of a named tuple has a module name of its own.
        elif name.partition(".")[0] in _LIBRARIES or name.startswith("namedtuple_"):
            origin = LIBRARY
        else:
            origin = TESTED
        self[module] = origin
        return origin


#: The origin of each module, by its name.
ORIGINS: Final = _Origins()


def tested_frame(frame: FrameType) -> FrameType:
    """Return the innermost frame of the code under test, from ``frame`` outward, or else ``frame``."""
    candidate: FrameType | None = frame
    while candidate is not None:
        if ORIGINS[candidate.f_globals.get("__name__")] == TESTED:
            return candidate
        candidate = candidate.f_back
    return frame


def locate(frame: FrameType) -> str:
    """Return text such as "work at jobs.py:31"."""
    return f"{frame.f_code.co_name} at {basename(frame.f_code.co_filename)}:{frame.f_lineno}"


class _Site:
    """A place in the code at which a thread can be preempted, and how often threads have reached it."""

    __slots__ = ("due", "name", "visits", "visits_by_thread")

    def __init__(self, name: str) -> None:
        self.name = name  # such as "jobs.py:31:acquire"
        self.visits = 0  # by all threads
        self.due = 0  # the next visit that the seed preempts; 0 for none
        self.visits_by_thread: dict[tuple[str, int], int] = {}  # by the thread's host and number


class _Length(NamedTuple):
    """The kind of a preemption, and how long it lasts."""

    kind: str = "preempt"  # or ``STALL_THREAD`` or ``STALL_PROCESS``
    microseconds: int = 0  # of virtual time
    rounds: int = 0  # how many more times all other threads run before the preempted one


class Preemptor:
    """Decides which thread is preempted where, in one run."""

    #: The seed avoids these sites in all later runs, because a preemption there has hung a run.
    unsafe_sites: Final[set[str]] = set()

    def __init__(self, engine: Engine) -> None:
        #: The preemptions so far. As a schedule, they repeat the run without the seed's decisions.
        self.fired: list[Preemption] = []
        #: Whether a thread has run beside another thread of its host, or on behalf of a Trio task.
        self.has_threads = False
        #: Returns the innermost frame of the user's own code from a frame outward, or None.
        self.own_frame: Callable[[FrameType], FrameType | None] = lambda frame: None
        #: Called with each preemption, the name of its thread and its place in the code.
        self.on_preempt: Callable[[Preemption, str, str], object] = lambda fault, thread, location: None
        #: For each process that has been stalled as a whole, when it continues, in virtual ns.
        self.stalled_until: dict[Process, int] = {}
        self._stalls_left = _STALLS_MAX  # how many more stalls the seed may choose
        self._stalls_end = -1  # when the last stall ends, in virtual ns
        self._may_stall = True  # False once the test has begun to wait for the end of all faults
        self._engine = engine
        self._mode = Preempt.NEVER  # where the seed preempts
        #: The preemptions that a schedule prescribes, by host, thread number, site name and visit number.
        self._scheduled: dict[tuple[str, int, str, int], Preemption] = {}
        self._events_left = 0.0  # how many more profile and trace events the run looks at
        self._watches_loops = False  # the iterations of loops are sites too
        self._rate = 0.0  # one of ``_RATES``
        self._sites: dict[_SiteKey, _Site] = {}  # those visited so far
        self._sites_by_name: dict[str, _Site] = {}  # files in different directories can have one name
        self._started: dict[str, int] = {}  # how many threads each host has started
        self._running: dict[str, dict[Preemptible, None]] = {}  # by host, unfinished threads, oldest first
        self._ignored: set[Preemptible] = set()  # the threads that are inside ``ignoring_code``

    def plan(self, mode: Preempt, scheduled: Iterable[Preemption]) -> None:
        """Set the preemptions of the run, before it begins.

        Args:
            mode: Where the seed may choose preemptions.
            scheduled: Preemptions that happen in any case, such as those of a failed run that is replayed.
        """
        self._mode = mode
        self._scheduled = {}
        for fault in scheduled:
            host = fault.targets[0]
            self._scheduled[host, fault.thread, fault.site, fault.count] = fault
        if Preempt.STALLS in mode:
            self._rate = max(_RATES)  # only a part of the preemptions become stalls, so make many
        else:
            # The seed picks one rate for the whole run, so some runs have many preemptions and others few.
            self._rate = _RATES[int(self._uniform("rate") * len(_RATES))]
        self._plan_watching()

    def _plan_watching(self) -> None:
        """Decide how closely the run watches Python code, to preempt it between system calls.

        That takes a profile function, and for loops also a trace function. Both are slow.
        """
        # The name of a site ends with its action, as in "jobs.py:31:enter-work".
        scheduled_actions = [fault.site.rpartition(":")[2] for fault in self._scheduled.values()]
        if any(action.startswith(_IN_CODE) for action in scheduled_actions):
            self._events_left = float("inf")  # the run must reach that site, however many events precede it
        elif Preempt.CODE in self._mode:
            self._events_left = _EVENTS_MAX
        # The trace function displaces that of a debugger, so a replay installs it only if it has to.
        has_scheduled_loop = any(action.endswith(_ITERATION) for action in scheduled_actions)
        self._watches_loops = Preempt.CODE in self._mode or has_scheduled_loop

    def end_stalls(self) -> int:
        """Start no more stalls. Return when the last one ends in virtual ns, or -1 if there was none."""
        self._may_stall = False
        return self._stalls_end

    def add(self, thread: Preemptible) -> tuple[str, int]:
        """Register a new thread, and make it preemptible if it can race with other code of its host.

        Returns:
            The name of its host, and its number among the threads that the host has started, from 1.
        """
        host = thread.process.host.name
        running = self._running.setdefault(host, {})  # an ordered set
        running[thread] = None
        has_other_threads = len(running) > 1
        # If a host's only thread is not a main thread, it works for a Trio task, and races with the tasks.
        is_worker = thread.main is not thread.thread
        if has_other_threads or is_worker:
            self.has_threads = True
            run_has_preemptions = bool(self._mode or self._scheduled)
            thread.is_preemptible = run_has_preemptions
            # The oldest thread may have been alone until now. All others are preemptible already.
            oldest = next(iter(running))
            oldest.is_preemptible = run_has_preemptions
        number = self._started.get(host, 0) + 1
        self._started[host] = number
        return host, number

    def remove(self, thread: Preemptible) -> None:
        """Forget a thread that has ended."""
        del self._running[thread.process.host.name][thread]

    def at_call(self, thread: Preemptible, frame: FrameType, call: str, *, by_own_line: bool = False) -> None:
        """Possibly preempt the calling thread at a call of a lock, queue, file or socket.

        Preemptions are chosen per site, which is a line of the code under test and the name of the call that
        it makes. This method finds that line on the stack, and ``_visit`` decides.

        Args:
            thread: The calling thread, which must be preemptible.
            frame: The frame that makes the call.
            call: The name of the call, such as "acquire", for the case that ``frame`` is code under test.
            by_own_line: Each line of the user's own code that leads to the call has a site of its own.
                Without this, all SQL statements of an application would share one site in its ORM, and a site
                is preempted less often the more visits it has had.
        """
        if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
            self._visit(thread, frame, call, by_own_line)
            return

        # From the inside outward, the stack has the simulator, perhaps a library, and the code under test.
        # Walk to the code under test, and note the two frames at the border of the simulator.
        outermost_simulator_frame = frame
        innermost_library_frame: FrameType | None = None
        caller: FrameType | None = frame
        while caller is not None:
            origin = ORIGINS[caller.f_globals.get("__name__")]
            if origin == TESTED:
                break
            if origin == HARNESS:  # a call of the test runner or the import system must not affect the run
                return
            if innermost_library_frame is None:
                if origin == LIBRARY:
                    innermost_library_frame = caller
                else:
                    outermost_simulator_frame = caller
            caller = caller.f_back

        # ``caller`` is now the code under test, or None if the stack has none. One of its lines can cause
        # several calls, some of which happen only while a cache is cold. If they shared a site, those would
        # shift the visit numbers of the others. So the site also includes a function's name (``action``):
        # that of the library's function which has called the simulator, or else that of the simulator's
        # function which the line has called.
        if innermost_library_frame is not None:
            site_frame = caller or innermost_library_frame
            action = innermost_library_frame.f_code.co_name
        else:
            site_frame = caller or frame
            action = outermost_simulator_frame.f_code.co_name
        self._visit(thread, site_frame, action, by_own_line)

    def watch_code(self, thread: Preemptible) -> None:
        """Allow preemptions of the calling thread inside the code under test, and not only at its calls.

        This installs a profile function. It does nothing if the thread already has one, if the run has no
        such preemptions or has used up its budget of profile events, or inside ``ignoring_code``.
        """
        if self._events_left <= 0 or sys.getprofile() is not None or thread in self._ignored:
            return
        if self._watches_loops:
            # To preempt a loop, its frame must be traced. The profile function arranges that for each
            # function that starts later. Do it here for those that are already running.
            for frame, _ in walk_stack(sys._getframe()):
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._watch_loops(thread, frame)
            # Python calls the trace function of a frame only while its thread has one too, so install one
            # that does nothing.
            sys.settrace(_enable_frame_tracing)
        sys.setprofile(self._profile_function(thread))

    def _profile_function(self, thread: Preemptible) -> Callable[[FrameType, str, Any], None]:
        """Return a function for ``sys.setprofile`` that can preempt ``thread`` in the code under test.

        It offers a preemption (``_visit``) where CPython could switch threads: at the start of a function,
        and after a built-in function has returned. ``ORIGINS`` tells by a module's name whose code it is.
        """

        def on_event(frame: FrameType, event: str, argument: Any) -> None:
            self._events_left -= 1
            if self._events_left < 0:  # profiling is slow, so each run has a budget of events
                self.stop_watching()
            elif event == "c_return":  # the built-in function ``argument`` returns to ``frame``
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._visit(thread, frame, "after-" + argument.__name__)
            elif event == "call":  # ``frame`` starts
                origin = ORIGINS[frame.f_globals.get("__name__")]
                caller = frame.f_back
                if origin == TESTED:
                    self._watch_loops(thread, frame)
                    self._visit(thread, frame, "enter-" + frame.f_code.co_name)
                elif origin == LIBRARY and caller and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    # Only lines of the code under test are sites, so use the line that calls the library.
                    self._visit(thread, caller, "enter-" + frame.f_code.co_name)
            elif event == "return" and ORIGINS[frame.f_globals.get("__name__")] == SIMULATOR:
                # A function of the simulator returns. It stands in for a built-in function such as
                # ``time.time``, after which CPython could switch threads.
                caller = frame.f_back
                if caller is not None and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    self._visit(thread, caller, "after-call")

        return on_event

    @contextmanager
    def ignoring_code(self, thread: Preemptible | None) -> Iterator[None]:
        """In the body, preempt the calling thread only at its calls of locks, queues, files and sockets.

        To preempt a thread elsewhere, ``watch_code`` installs a profile function. That is slow, so a run
        handles only a limited number of profile events. An import would use them up, and so runs in here.
        """
        # There is nothing to suspend for a Trio task, in a run that watches no code, or in a nested use.
        if thread is None or self._events_left <= 0 or thread in self._ignored:
            yield
            return
        self._ignored.add(thread)
        self.stop_watching()
        try:
            yield
        finally:
            self._ignored.remove(thread)
            if thread.is_preemptible:
                self.watch_code(thread)

    def stop_watching(self) -> None:
        """Undo ``watch_code`` for the calling thread."""
        sys.setprofile(None)
        if sys.gettrace() is _enable_frame_tracing:
            sys.settrace(None)

    def _watch_loops(self, thread: Preemptible, frame: FrameType) -> None:
        """Trace ``frame``, so that its thread can be preempted after each iteration of a loop.

        Profile events are not enough, because a loop over a shared dictionary may contain no call.
        """
        if not self._watches_loops:
            return
        previous_offset = frame.f_lasti  # of the bytecode instruction at the frame's previous line event

        def on_line(frame: FrameType, event: str, _: object) -> None:
            """Visit a site if the frame has jumped back to the start of a loop; see ``sys.settrace``."""
            nonlocal previous_offset
            if event != "line":
                return
            has_jumped_back = frame.f_lasti <= previous_offset
            previous_offset = frame.f_lasti
            self._events_left -= 1
            if self._events_left < 0:  # tracing is slow, so each run has a budget of events
                self.stop_watching()
            elif has_jumped_back and frame.f_lasti in _loop_starts(frame.f_code):
                self._visit(thread, frame, _ITERATION)

        frame.f_trace = on_line

    def _visit(self, thread: Preemptible, frame: FrameType, action: str, by_own_line: bool = False) -> None:
        """Count that ``thread`` has reached a possible preemption point (a site), and perhaps preempt it.

        Args:
            frame: Its current line is the line of the site.
            action: What happens on that line, such as "acquire" or "enter-work".
            by_own_line: If ``frame`` is in a third-party package, use the user's line that has called it.
        """
        # Python imports a module only once, so later runs would not repeat a visit during an import. Counting
        # it would make a run depend on the runs before it.
        if _imports_in_progress and is_importing():
            return

        # Reading ``f_code`` for the file name would be slow, because it raises an audit event.
        file = frame.f_globals.get("__file__") or "script"
        key = (file, frame.f_lineno, action)
        if by_own_line:
            key = self._key_at_own_line(frame, key)
        site = self._sites.get(key)
        if site is None:
            site = self._add_site(key)

        site.visits += 1
        site.visits_by_thread[thread.key] = site.visits_by_thread.get(thread.key, 0) + 1
        # ``site.due`` is the visit that the seed has chosen to preempt next. A schedule can name any visit.
        if site.visits == site.due or self._scheduled:
            fault = self._preemption_at(thread, site, action)
            # If a switch is not safe here, the preemption is dropped, not postponed.
            if fault is not None and thread.can_be_preempted() and _may_switch(frame, action):
                self._preempt(thread, frame, fault)

    def _key_at_own_line(self, frame: FrameType, key: _SiteKey) -> _SiteKey:
        """Move the site ``key`` from a third-party package to the line of the user's code that has called it.

        A key consists of a file, a line, and an action such as "acquire". The result has the user's file and
        line. The package's line, which ``frame`` is executing, becomes a part of its action. The key stays as
        it is if ``frame`` is the user's own code, or if the stack has no such code.
        """
        own_frame = self.own_frame(frame)
        if own_frame is None or own_frame is frame:
            return key
        package_file, package_line, action = key
        own_file = own_frame.f_globals.get("__file__") or "script"
        return own_file, own_frame.f_lineno, f"{basename(package_file)}:{package_line}:{action}"

    def _preemption_at(self, thread: Preemptible, site: _Site, action: str) -> Preemption | None:
        """Return the preemption that the schedule or the seed has for this visit of ``site``, or None."""
        # A schedule identifies a visit by the thread and that thread's own count.
        thread_visits = site.visits_by_thread[thread.key]
        fault = self._scheduled.get((*thread.key, site.name, thread_visits))
        # ``site.due`` is the number of the visit that the seed preempts next, counted over all threads. If
        # the schedule also has a preemption for this visit, that one takes precedence.
        if site.visits == site.due:
            site.due = self._next_due(site)
            if fault is None and len(self.fired) < _PREEMPTIONS_MAX:
                fault = self._choose(thread, site, thread_visits, action)
        # A stall is a long preemption that counts as a fault. It is dropped, even if the schedule has it, on
        # the host of the test function itself, and once the test has begun to wait for the end of all faults.
        if fault is not None and fault.is_stall and not self._can_stall(thread):
            return None
        return fault

    def _can_stall(self, thread: Preemptible) -> bool:
        """Return whether a stall is allowed: not once the test waits for healing, nor on its own host."""
        return self._may_stall and thread.process.host.service_manager is not None

    def _choose(self, thread: Preemptible, site: _Site, thread_visits: int, action: str) -> Preemption:
        """Let the seed choose a preemption for the current visit of ``site``, in a form that can be replayed.

        Args:
            thread_visits: How often this thread has reached the site. A replay finds the visit by this.
            action: What happens at the site: a call such as "acquire", or an event such as "enter-work".
        """
        host, thread_number = thread.key
        is_call = not action.startswith(_IN_CODE)
        length = self._choose_length(thread, f"{site.name}/{site.visits}", is_call=is_call)
        # ``Preemption`` reuses the fields that all faults have, and gives some of them its own meaning.
        return Preemption(
            at=0,  # unused, because a visit triggers it, and not a time
            kind=length.kind,
            duration=length.rounds,
            targets=(host,),
            amount=length.microseconds,
            count=thread_visits,
            thread=thread_number,
            site=site.name,
        )

    def _choose_length(self, thread: Preemptible, visit: str, *, is_call: bool) -> _Length:
        """Let the seed choose between a long stall, a short delay, and a preemption that takes no time.

        Args:
            visit: A unique name for this visit of a site. ``_uniform`` hashes each label that contains it
                into an independent random number between 0 and 1.
            is_call: The site is a call of a lock, queue, file or socket, and not a point in Python code.
        """
        fraction = self._uniform(f"length/{visit}")  # the position within the range of lengths
        if is_call and self._can_stall(thread) and self._chooses_stall(visit):
            # A stall holds back this thread or its whole process, with equal probability.
            self._stalls_left -= 1
            kind = STALL_THREAD if self._uniform(f"whole/{visit}") < 0.5 else STALL_PROCESS
            shortest_ms, longest_ms = _STALL_MS
            milliseconds = int(shortest_ms * (longest_ms / shortest_ms) ** fraction)  # log-uniform
            return _Length(kind, microseconds=1000 * milliseconds)
        if Preempt.DELAYS in self._mode:
            # Delay the thread, as if the operating system had run something else. The length is log-uniform:
            # as ``fraction`` goes from 0 to 1, it falls from 5 ms to a thousandth of that.
            return _Length(microseconds=int(_DELAY_MICROSECONDS * _DELAY_RANGE**-fraction))
        if is_call and self._uniform(f"disk/{visit}") < 0.5 and _is_in_file_call():
            # Even a healthy disk takes time, so half of the preemptions in file calls are short sleeps. A
            # thread that polls for a file lock, as SQLite does, sleeps between its attempts. It can therefore
            # interrupt this thread only if some time passes.
            return _Length(microseconds=int(_DELAY_MICROSECONDS * fraction))
        # No time passes. All other runnable threads run until they wait, and this repeats for 0, 1 or 2 extra
        # rounds.
        return _Length(rounds=int(fraction * _ROUNDS))

    def _chooses_stall(self, visit: str) -> bool:
        """Return whether the seed turns the preemption at this visit into a stall."""
        if Preempt.STALLS not in self._mode or not self._stalls_left:
            return False
        # The label does not depend on the visit, so the share is the same throughout a run.
        share = _STALL_SHARES[int(self._uniform("stall share") * len(_STALL_SHARES))]
        return self._uniform(f"stall/{visit}") < share

    def _add_site(self, key: _SiteKey) -> _Site:
        """Register a site that a thread has reached for the first time, and return its counters."""
        file, line, action = key
        # The name identifies the site in a schedule, so it has neither a directory nor special characters.
        name = re.sub(r"[^\w.:-]", "", f"{basename(file)}:{line}:{action}")
        # Files in different directories can thus produce the same name, and then share the counters.
        site = self._sites_by_name.get(name)
        if site is None:
            site = _Site(name)
            self._sites_by_name[name] = site
            # If the seed may preempt here, choose the first visit that it preempts. Any other site only
            # counts its visits, because a schedule can still prescribe a preemption there.
            if self._seed_may_preempt(site, action):
                site.due = self._next_due(site)
        self._sites[key] = site
        return site

    def _seed_may_preempt(self, site: _Site, action: str) -> bool:
        """Return whether the run's mode lets the seed choose preemptions at a site with this action."""
        if site.name in self.unsafe_sites:
            return False
        if action.startswith(_IN_CODE):
            return Preempt.CODE in self._mode
        return bool(self._mode)  # every mode but ``NEVER`` includes calls

    def _uniform(self, purpose: str) -> float:
        """Return a number between 0 and 1, exclusive, that depends only on the seed and ``purpose``."""
        digest = blake2b(f"{self._engine.seed}/{purpose}".encode(), digest_size=6).digest()
        return (int.from_bytes(digest) + 1) / (2**48 + 1)  # the digest has 48 bits

    def _next_due(self, site: _Site) -> int:
        """Return the number of the next visit of ``site`` that the seed preempts.

        Visit n is to be preempted with the probability rate / n. Instead of drawing a random number at each
        visit, this method draws the length of the gap, by inverse transform sampling. After visit v, the
        probability that no visit up to m is preempted is about ``p = (v / m) ** rate``. So it draws p
        uniformly, and solves for m: ``m = v * p ** (-1 / rate)``.
        """
        probability = max(self._uniform(f"{site.name}/{site.visits}"), 1e-6)  # the bound keeps m finite
        start = site.visits or 0.5  # v in the formula; with 0, the result would always be the first visit
        last_undisturbed = int(start * probability ** (-1 / self._rate))  # m in the formula
        return max(site.visits, last_undisturbed) + 1

    def _preempt(self, thread: Preemptible, frame: FrameType, fault: Preemption) -> None:
        """Record a preemption, and block the calling thread while it lasts."""
        self.fired.append(fault)
        self.on_preempt(fault, thread.name, locate(frame))
        delay_ns = fault.amount * _NS_PER_MICROSECOND
        if fault.is_stall:
            end = self._engine.now + delay_ns
            # ``end_stalls`` reports this time, so that the test can wait until all stalls are over.
            self._stalls_end = max(self._stalls_end, end)
            if fault.kind == STALL_PROCESS:
                # The process's other threads check this before each of their turns.
                self.stalled_until[thread.process] = end
        # During any preemption, all other runnable threads run until they wait. In a ``Preemption``,
        # ``duration`` is not a time, but how many more times that happens.
        extra_rounds = fault.duration
        thread.preempted_at = fault.site  # the watchdog reads this if the run hangs meanwhile
        thread.give_way(self._wait, delay_ns, extra_rounds)
        thread.preempted_at = None

    async def _wait(self, nanoseconds: int, rounds: int) -> None:
        """Sleep, then let all other runnable tasks run ``rounds`` more times."""
        await self._sleep(nanoseconds)
        for _ in range(min(rounds, _PREEMPTIONS_MAX)):
            await self._sleep(0)

    async def _sleep(self, nanoseconds: int) -> None:
        """Sleep in virtual time. Even with 0, all runnable tasks and all events that are due run first."""
        done = trio.Event()
        self._engine.after(nanoseconds, trio.Event.set, done)
        await done.wait()


def _enable_frame_tracing(frame: FrameType, event: str, _: object) -> None:
    """Do nothing. Python calls the ``f_trace`` of frames only while their thread has a trace function."""


@lru_cache(4096)
def _loop_starts(code: CodeType) -> frozenset[int]:
    """Return the targets of the backward jumps at which CPython can release the GIL."""
    targets = set()
    for instruction in dis.get_instructions(code):
        if "JUMP_BACKWARD" in instruction.opname and instruction.opname != "JUMP_BACKWARD_NO_INTERRUPT":
            targets.add(instruction.argval)
    return frozenset(targets)


def _is_in_file_call() -> bool:
    """Return whether the caller is inside a stand-in for a file or SQLite call."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))
    return any(module.startswith(_FILE_CALLS) for module in modules)


def _may_switch(frame: FrameType, action: str) -> bool:
    """Return whether the calling thread can safely be preempted at the site ``action`` in ``frame``."""
    if not is_guarded_thread():  # the simulator is using the real system
        return False
    # Python can call ``__del__`` whenever an object is freed, even in the middle of a simulated call. The
    # simulator's state may then be inconsistent.
    is_in_finalizer = any(caller.f_code.co_name == "__del__" for caller, _ in walk_stack(sys._getframe()))
    if is_in_finalizer:
        return False
    # An action without one of the prefixes ``_IN_CODE`` is a call, such as "acquire". The simulator offers a
    # preemption only at the start or the end of such a call, where its state is consistent.
    if not action.startswith(_IN_CODE):
        return True
    # The site is inside Python code. That is safe unless the simulator has called this code in the middle of
    # its own work.
    return not _is_in_callback(frame)


def _is_in_callback(frame: FrameType) -> bool:
    """Return whether the simulator or the test runner has called the code in ``frame`` during its own work.

    An example is a program's ``__hash__`` method that runs in the middle of a system call. The simulator's
    state may be inconsistent there.
    """
    for caller, _ in walk_stack(frame):
        module = caller.f_globals.get("__name__")
        if ORIGINS[module] in (TESTED, LIBRARY):
            continue
        # This frame belongs to the simulator or the test runner. Two kinds of such frames only start the code
        # under test, and have no work in progress: ``HostThread._main``, at the bottom of a thread's stack,
        # and those of ``_WRAPPERS``, which call a program's main function and constructors.
        is_entry_point = caller.f_code.co_name == "_main" or module in _WRAPPERS
        if not is_entry_point:
            return True
    return False
