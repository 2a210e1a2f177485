"""Preempt threads at calls that need not block, and inside the code under test.

A site can be a call of a lock, queue, file or socket, the start of a function, the return from a built-in
function, or the end of a loop's iteration. The last three are close to where CPython can release the GIL. The
GIL prevents races on other lines.

The seed preempts the n-th visit of a site with a probability of about rate / n. So the length of a run need
not be known, and a hot loop does not use up the preemptions. Each site has its own random sequence, so a
cache that is warm in one process and cold in another does not shift the decisions at other sites.

A *stall* is a preemption that lasts up to many seconds, as after SIGSTOP or during swapping. It holds back
one thread or all threads of one process, while the other processes of the host go on. It counts as a pause.

A *visit* is one execution of a site. A schedule can prescribe the preemptions, as in a replay; otherwise the
seed chooses. A preempted thread either sleeps for some virtual time, or sits out *rounds*, in each of which
all other runnable threads and tasks run until they wait.

Source: Musuvathi et al., "Finding and reproducing Heisenbugs in concurrent programs", OSDI 2008.
"""

from __future__ import annotations

import dis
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

from tercet.net.client.bridges.trio_thread import TrioThread

from ..engine.engine import Engine
from ..engine.escape_guard import is_guarded_thread, shared_module_being_imported
from ..engine.origins import (
    ENTRY_POINT_MODULES,
    HARNESS,
    LIBRARY,
    ORIGINS,
    SIMULATOR,
    TESTED,
    is_file_stand_in,
)
from ..faults.kind import Fault
from ..world.host import Process

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: The seed chooses one rate for a run, and preempts the n-th visit of a site with probability rate / n.
_PREEMPTION_RATES: Final = (1.0, 0.3, 0.1, 0.03)
#: The longest delay, which is CPython's switch interval. The shortest is a thousandth of it.
_DELAY_MAX_MICROSECONDS: Final = 5000
_DELAY_MAX_TO_MIN: Final = 1000  # the ratio of the longest delay to the shortest
_NS_PER_MICROSECOND: Final = 1000
#: The probability that a preemption at a call becomes a stall. The seed chooses one for a run.
_STALL_PROBABILITIES: Final = (0.6, 0.2, 0.06, 0.02)
_THREAD_STALL_PROBABILITY: Final = 0.5  # the other stalls affect the whole process
#: The probability that a preemption in a file call takes virtual time, in a mode without delays.
_SLOW_FILE_CALL_PROBABILITY: Final = 0.5
_STALLS_MAX: Final = 3  # that the seed chooses in a run
#: The range of a stall in ms. Its end is that of the search's longest pauses.
_STALL_MS_RANGE: Final = (256, 16_384)
STALL_THREAD: Final = "stall-thread"
STALL_PROCESS: Final = "stall-process"
_EXTRA_ROUNDS_LIMIT: Final = 3  # the seed chooses fewer extra rounds than this
_SCHEDULED_ROUNDS_MAX: Final = 1000  # limits the extra rounds that a schedule can prescribe
_PREEMPTIONS_MAX: Final = 1000  # that the seed chooses in a run
_PROFILE_EVENTS_MAX: Final = 50_000  # the profile and trace events that a run looks at
#: The prefixes of the actions at sites inside Python code. All other actions are names of calls.
_IN_CODE_ACTION_PREFIXES: Final = ("enter-", "after-")
_LOOP_ITERATION_ACTION: Final = "after-iteration"

#: The file, the line, and the action there, such as "acquire" or "enter-work".
_SiteKey: TypeAlias = tuple[str, int, str]
#: The name of a thread's host, and the thread's number among those that the host has started, from 1.
ThreadKey: TypeAlias = tuple[str, int]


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
    real_thread: threading.Thread
    is_main: bool
    name: str
    key: ThreadKey
    has_preemption_enabled: bool
    preempted_at: str | None

    def is_safe_to_suspend(self) -> bool: ...

    def wait_unless_hurried(self, function: Callable[..., Awaitable[object]], *args: Any) -> None: ...


def locate(frame: FrameType) -> str:
    """Return text such as "work at jobs.py:31"."""
    return f"{frame.f_code.co_name} at {basename(frame.f_code.co_filename)}:{frame.f_lineno}"


class _Site:
    """A place in the code at which a thread can be preempted, and how often threads have reached it."""

    __slots__ = ("name", "next_preempted_visit", "visits", "visits_by_thread")

    def __init__(self, name: str) -> None:
        self.name = name  # such as "jobs.py:31:acquire"
        self.visits = 0  # by all threads
        self.next_preempted_visit = 0  # the seed chooses it; 0 for none
        self.visits_by_thread: dict[ThreadKey, int] = {}


class _IndirectCall(NamedTuple):
    """Identifies a call that the code under test has made through a library or the simulator.

    One line can cause several calls, some of which happen only while a cache is cold. If they shared a site,
    those would shift the visit numbers of the others. ``function`` keeps them apart.
    """

    frame: FrameType  # it executes the line that has led to the call
    function: str  # the library's function that calls the simulator, or else the simulator's own function


def _trace_indirect_call(frame: FrameType) -> _IndirectCall | None:
    """Find the line that has caused a simulated call, and the function through which the call has come.

    From ``frame`` outward, the stack has the simulator, perhaps a library, and usually the code under test.

    Returns:
        The frame of the code under test, and the name of the library function that has called the simulator.
        Without a library, the name is that of the simulator's entry point. Without code under test, the frame
        is the library's, or else ``frame``. The result is None if the test runner or the import system has
        made the call, which must not affect the run.
    """
    outermost_simulator_frame = frame
    innermost_library_frame: FrameType | None = None
    caller: FrameType | None = frame
    while caller is not None:
        origin = ORIGINS[caller.f_globals.get("__name__")]
        if origin == TESTED:
            break
        if origin == HARNESS:
            return None
        if innermost_library_frame is None:
            if origin == LIBRARY:
                innermost_library_frame = caller
            else:
                outermost_simulator_frame = caller
        caller = caller.f_back

    # ``caller`` is now the code under test, or None if the stack has none.
    if innermost_library_frame is not None:
        return _IndirectCall(caller or innermost_library_frame, innermost_library_frame.f_code.co_name)
    return _IndirectCall(caller or frame, outermost_simulator_frame.f_code.co_name)


class _KindAndLength(NamedTuple):
    """The kind of a preemption, and how long it lasts."""

    kind: str = "preempt"  # or ``STALL_THREAD`` or ``STALL_PROCESS``
    microseconds: int = 0  # of virtual time
    rounds: int = 0  # how many more times all other threads run before the preempted one


class Preemptor:
    """Decides which thread is preempted where, in one run."""

    #: The seed avoids these sites in all later runs, because a preemption there has hung a run.
    unsafe_sites: Final[set[str]] = set()

    def __init__(self, engine: Engine) -> None:
        """Preempt no thread until ``plan`` is called."""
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
        #: The seed chooses no stall on these hosts.
        self.exempt_hosts: frozenset[str] = frozenset()
        #: The seed chooses no stall that is longer, in virtual seconds. None leaves their usual range.
        self.longest_stall_seconds: float | None = None
        self._stalls_left = _STALLS_MAX  # how many more stalls the seed may choose
        self._last_stall_end_ns = -1  # in virtual time; -1 before the first stall
        self._may_stall = True  # False once the test has begun to wait for the end of all faults
        self._engine = engine
        self._mode = Preempt.NEVER  # where the seed preempts
        #: The preemptions that a schedule prescribes, by host, thread number, site name and visit number.
        self._scheduled_by_visit: dict[tuple[str, int, str, int], Preemption] = {}
        self._profile_events_left = 0.0  # how many more the run handles; trace events count too
        self._traces_loops = False  # the iterations of loops are sites too
        self._rate = 0.0  # one of ``_PREEMPTION_RATES``
        self._sites_by_key: dict[_SiteKey, _Site] = {}  # those visited so far
        self._sites_by_name: dict[str, _Site] = {}  # files in different directories can have one name
        self._started_thread_counts: dict[str, int] = {}  # by host
        self._unfinished_threads: dict[str, dict[Preemptible, None]] = {}  # by host, oldest first
        self._unprofiled_threads: set[Preemptible] = set()  # inside ``preempting_only_at_calls``

    def plan(self, mode: Preempt, scheduled: Iterable[Preemption]) -> None:
        """Set the preemptions of the run, before it begins.

        Args:
            mode: Where the seed may choose preemptions.
            scheduled: Preemptions that happen in any case, such as those of a failed run that is replayed.
        """
        self._mode = mode
        self._scheduled_by_visit = {}
        for fault in scheduled:
            host = fault.targets[0]
            visit_number = fault.count  # which of the thread's visits of that place in the code is preempted
            self._scheduled_by_visit[host, fault.thread, fault.site, visit_number] = fault
        if Preempt.STALLS in mode:
            # Only some preemptions become a stall, so make many.
            self._rate = max(_PREEMPTION_RATES)
        else:
            # The seed picks one rate for the whole run, so some runs have many preemptions and others few.
            self._rate = self._seeded_choice(_PREEMPTION_RATES, "rate")
        self._configure_profiling()

    def _configure_profiling(self) -> None:
        """Set how many profile and trace events the run handles, and whether it traces loops.

        Those events let it preempt a thread between system calls. They are slow, so they are enabled only if
        the seed may choose such a preemption, or if the schedule has one.
        """
        seed_preempts_in_code = Preempt.CODE in self._mode
        # The name of a site ends with its action, as in "jobs.py:31:enter-work".
        scheduled_actions = [fault.site.rpartition(":")[2] for fault in self._scheduled_by_visit.values()]
        if any(action.startswith(_IN_CODE_ACTION_PREFIXES) for action in scheduled_actions):
            # The run must reach that site, however many events precede it.
            self._profile_events_left = float("inf")
        elif seed_preempts_in_code:
            self._profile_events_left = _PROFILE_EVENTS_MAX
        # The trace function displaces that of a debugger, so a replay installs it only if it has to.
        has_scheduled_loop = any(action.endswith(_LOOP_ITERATION_ACTION) for action in scheduled_actions)
        self._traces_loops = seed_preempts_in_code or has_scheduled_loop

    def end_stalls(self) -> int:
        """Start no more stalls. Return when the last one ends in virtual ns, or -1 if there was none."""
        self._may_stall = False
        return self._last_stall_end_ns

    def add(self, thread: Preemptible) -> ThreadKey:
        """Register a new thread, and return its key. Make it preemptible if it can race on its host."""
        host = thread.process.host.name
        threads_of_host = self._unfinished_threads.setdefault(host, {})  # an ordered set
        threads_of_host[thread] = None
        has_other_threads = len(threads_of_host) > 1
        # If a host's only thread is not a main thread, it works for a Trio task, and races with the tasks.
        is_worker = not thread.is_main
        if has_other_threads or is_worker:
            self.has_threads = True
            run_has_preemptions = self._mode != Preempt.NEVER or bool(self._scheduled_by_visit)
            thread.has_preemption_enabled = run_has_preemptions
            # The oldest thread may have been alone until now. All others are preemptible already.
            oldest = next(iter(threads_of_host))
            oldest.has_preemption_enabled = run_has_preemptions
        number = self._started_thread_counts.get(host, 0) + 1
        self._started_thread_counts[host] = number
        return host, number

    def remove(self, thread: Preemptible) -> None:
        """Forget a thread that has ended."""
        del self._unfinished_threads[thread.process.host.name][thread]

    def at_call(
        self, thread: Preemptible, frame: FrameType, call: str, *, by_user_line: bool = False
    ) -> None:
        """Possibly preempt the calling thread at a call of a lock, queue, file or socket.

        A preemption is planned for the n-th visit of a source line by a thread. This call counts as a visit
        of the innermost line of the code under test on the stack.

        Args:
            thread: The calling thread, which must be preemptible.
            frame: The frame that makes the call.
            call: The name of the call, such as "acquire", for the case that ``frame`` is code under test.
            by_user_line: Count the visits separately for each line of the user's own code that leads to the
                call. Otherwise all SQL statements of an application would count as one line of its ORM.
        """
        if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
            self._offer_preemption(thread, frame, call, by_user_line)
            return
        # A library or the simulator makes the call, so search the stack for the code that has caused it.
        indirect_call = _trace_indirect_call(frame)
        if indirect_call is not None:  # None if the cause is the test runner or an import
            self._offer_preemption(thread, indirect_call.frame, indirect_call.function, by_user_line)

    def start_preempting_in_code(self, thread: Preemptible) -> None:
        """Allow preemptions of the calling thread inside the code under test, and not only at its calls.

        This installs a profile function. It does nothing if the thread already has one, if the run has no
        such preemptions or has used up its budget of profile events, or inside ``preempting_only_at_calls``.
        """
        has_budget = self._profile_events_left > 0
        if not has_budget or sys.getprofile() is not None or thread in self._unprofiled_threads:
            return
        if self._traces_loops:
            # To preempt a loop, its frame must be traced. The profile function arranges that for each
            # function that starts later. Do it here for those that are already running.
            for frame, _ in walk_stack(sys._getframe()):
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._trace_loops(thread, frame)
            # Python calls the trace function of a frame only while its thread has one too.
            tracer = sys.gettrace()
            is_tracer_of_program = ORIGINS[getattr(tracer, "__module__", "builtins")] == TESTED
            if not is_tracer_of_program:  # the program's own trace function serves that purpose too
                sys.settrace(_enable_frame_tracing)
        sys.setprofile(self._profile_function(thread))

    def _profile_function(self, thread: Preemptible) -> Callable[[FrameType, str, Any], None]:
        """Return a function for ``sys.setprofile`` that can preempt ``thread`` in the code under test.

        It offers a preemption where CPython could switch threads: at the start of a function, and after a
        built-in function has returned. ``ORIGINS`` tells by a module's name whose code it is. The function
        runs at every call and return, so it handles all events inline.
        """

        def on_event(frame: FrameType, event: str, argument: Any) -> None:
            """Offer a preemption if CPython could switch threads at this profiling event."""
            self._profile_events_left -= 1
            if self._profile_events_left < 0:  # profiling is slow, so each run has a budget of events
                self.stop_preempting_in_code()
            elif event == "c_return":  # the built-in function ``argument`` returns to ``frame``
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._offer_preemption(thread, frame, "after-" + argument.__name__)
            elif event == "call":  # ``frame`` starts
                origin = ORIGINS[frame.f_globals.get("__name__")]
                caller = frame.f_back
                if origin == TESTED:
                    self._trace_loops(thread, frame)
                    self._offer_preemption(thread, frame, "enter-" + frame.f_code.co_name)
                elif origin == LIBRARY and caller and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    # ``tercet.__getattr__`` loads each public name once, so a later run would lack this site.
                    if frame.f_globals.get("__name__") == "tercet":
                        return
                    # Only lines of the code under test are sites, so use the line that calls the library.
                    self._offer_preemption(thread, caller, "enter-" + frame.f_code.co_name)
            elif event == "return" and ORIGINS[frame.f_globals.get("__name__")] == SIMULATOR:
                # A function of the simulator returns. It stands in for a built-in function such as
                # ``time.time``, after which CPython could switch threads.
                caller = frame.f_back
                if caller is not None and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    self._offer_preemption(thread, caller, "after-call")

        return on_event

    @contextmanager
    def preempting_only_at_calls(self, thread: Preemptible | None) -> Iterator[None]:
        """In the body, preempt the calling thread only at its calls of locks, queues, files and sockets.

        Preempting a thread elsewhere takes a profile function. That is slow, so a run has a budget of profile
        events. Imports run in this context, because a single one could use up that budget.
        """
        # There is nothing to suspend for a Trio task, in a run without such a budget, or in a nested use.
        if thread is None or self._profile_events_left <= 0 or thread in self._unprofiled_threads:
            yield
            return
        self._unprofiled_threads.add(thread)
        self.stop_preempting_in_code()
        try:
            yield
        finally:
            self._unprofiled_threads.remove(thread)
            if thread.has_preemption_enabled:
                self.start_preempting_in_code(thread)

    def stop_preempting_in_code(self) -> None:
        """Undo ``start_preempting_in_code`` for the calling thread."""
        if getattr(sys.getprofile(), "__module__", None) == __name__:  # otherwise it is the program's own
            sys.setprofile(None)
        if sys.gettrace() is _enable_frame_tracing:
            sys.settrace(None)

    def _trace_loops(self, thread: Preemptible, frame: FrameType) -> None:
        """Trace ``frame``, so that its thread can be preempted after each iteration of a loop.

        Profile events are not enough, because a loop over a shared dictionary may contain no call.
        """
        if not self._traces_loops:
            return
        previous_offset = frame.f_lasti  # of the bytecode instruction at the frame's previous line event

        def on_line(frame: FrameType, event: str, _: object) -> None:
            """Visit a site if the frame has jumped back to the start of a loop; see ``sys.settrace``."""
            nonlocal previous_offset
            if event != "line":
                return
            has_jumped_back = frame.f_lasti <= previous_offset
            previous_offset = frame.f_lasti
            self._profile_events_left -= 1
            if self._profile_events_left < 0:  # tracing is slow, so each run has a budget of events
                self.stop_preempting_in_code()
            elif has_jumped_back and frame.f_lasti in _loop_starts(frame.f_code):
                self._offer_preemption(thread, frame, _LOOP_ITERATION_ACTION)

        frame.f_trace = on_line

    def _offer_preemption(
        self, thread: Preemptible, frame: FrameType, action: str, by_user_line: bool = False
    ) -> None:
        """Count that ``thread`` has reached a possible preemption point (a site), and perhaps preempt it.

        Args:
            frame: Its current line is the line of the site.
            action: What happens on that line, such as "acquire" or "enter-work".
            by_user_line: If ``frame`` is in a third-party package, use the user's line that has called it.
        """
        # Python imports a module only once, so later runs would not repeat a visit during an import. Counting
        # it would make a run depend on the runs before it.
        if shared_module_being_imported() is not None:
            return

        # Reading ``f_code`` for the file name would be slow, because it raises an audit event.
        file = frame.f_globals.get("__file__") or "script"
        key: _SiteKey = (file, frame.f_lineno, action)
        if by_user_line:
            key = self._key_at_user_line(frame, key)
        site = self._sites_by_key.get(key)
        if site is None:
            site = self._add_site(key)

        site.visits += 1
        site.visits_by_thread[thread.key] = site.visits_by_thread.get(thread.key, 0) + 1
        is_chosen_by_seed = site.visits == site.next_preempted_visit
        # The test's fault schedule can also prescribe preemptions. If it has any, look up every visit.
        if is_chosen_by_seed or self._scheduled_by_visit:
            fault = self._decide_preemption(thread, site, action)
            if fault is None:
                return
            # If a switch is not safe here, the preemption is dropped, not postponed.
            if thread.is_safe_to_suspend() and _is_safe_to_switch_threads(frame, action):
                self._preempt(thread, frame, fault)

    def _key_at_user_line(self, frame: FrameType, key: _SiteKey) -> _SiteKey:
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

    def _decide_preemption(self, thread: Preemptible, site: _Site, action: str) -> Preemption | None:
        """Return the preemption for this visit of ``site``, or None if the thread continues.

        Preemptions have two sources. The fault schedule may list one for a thread's nth visit, and takes
        precedence. The seed counts the visits of all threads together. When the visit that it has chosen
        arrives, this method lets it choose the next one.
        """
        host, thread_number = thread.key
        thread_visits = site.visits_by_thread[thread.key]
        preemption = self._scheduled_by_visit.get((host, thread_number, site.name, thread_visits))
        is_chosen_by_seed = site.visits == site.next_preempted_visit
        if is_chosen_by_seed:
            site.next_preempted_visit = self._choose_next_preempted_visit(site)
            if preemption is None and len(self.fired) < _PREEMPTIONS_MAX:
                preemption = self._choose_preemption(thread, site, thread_visits, action)
        # A stall (a preemption of up to many seconds) is not always allowed, even if the schedule has it.
        if preemption is not None and preemption.is_stall and not self._can_stall(thread):
            return None
        return preemption

    def _can_stall(self, thread: Preemptible) -> bool:
        """Return whether ``thread`` may be preempted for up to many seconds.

        Such a stall counts as a fault. So none starts once the test waits for the end of all faults, and none
        affects the host on which the test function itself runs.
        """
        is_host_of_test = thread.process.host.service_manager is None
        return self._may_stall and not is_host_of_test

    def _choose_preemption(
        self, thread: Preemptible, site: _Site, thread_visits: int, action: str
    ) -> Preemption:
        """Let the seed choose a preemption for the current visit of ``site``, in a form that can be replayed.

        Args:
            thread_visits: How often this thread has reached the site. A replay finds the visit by this.
            action: What happens at the site: a call such as "acquire", or an event such as "enter-work".
        """
        host, thread_number = thread.key
        is_call = not action.startswith(_IN_CODE_ACTION_PREFIXES)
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

    def _choose_length(self, thread: Preemptible, visit: str, *, is_call: bool) -> _KindAndLength:
        """Let the seed choose between a long stall, a short delay, and a preemption that takes no time.

        Args:
            visit: A unique name for this visit of a site, from which the random numbers are derived.
            is_call: The site is a call of a lock, queue, file or socket, and not a point in Python code.
        """
        fraction = self._seeded_fraction(f"length/{visit}")  # selects a length from each range below
        is_exempt = thread.process.host.name in self.exempt_hosts
        is_stall_allowed = is_call and not is_exempt and self._can_stall(thread)
        if is_stall_allowed and self._chooses_stall(visit):
            self._stalls_left -= 1
            return self._stall_length(thread, visit, fraction)
        if Preempt.DELAYS in self._mode:
            # Delay the thread, as if the operating system had run something else. The length is log-uniform:
            # as ``fraction`` goes from 0 to 1, it falls from 5 ms to 5 µs.
            return _KindAndLength(microseconds=int(_DELAY_MAX_MICROSECONDS * _DELAY_MAX_TO_MIN**-fraction))
        may_take_time = is_call and self._seeded_fraction(f"disk/{visit}") < _SLOW_FILE_CALL_PROBABILITY
        if may_take_time and _is_in_file_call():
            # Half of the preemptions in file calls take time, as a real disk does. Otherwise a thread that
            # sleeps between its attempts to get a file lock, as SQLite does, could never run meanwhile.
            return _KindAndLength(microseconds=int(_DELAY_MAX_MICROSECONDS * fraction))
        # No virtual time passes. The other runnable threads go first, and then get ``rounds`` more turns.
        return _KindAndLength(rounds=int(fraction * _EXTRA_ROUNDS_LIMIT))

    def _stall_length(self, thread: Preemptible, visit: str, fraction: float) -> _KindAndLength:
        """Return a stall of one thread or, with equal probability, of its whole process.

        Args:
            visit: A unique name for this visit of a site, from which the random number is derived.
            fraction: From 0 for the shortest stall to 1 for the longest, on a logarithmic scale.
        """
        stalls_only_thread = self._seeded_fraction(f"whole/{visit}") < _THREAD_STALL_PROBABILITY
        # If Tercet's thread stalled alone, any line that uses a client could raise ``Stalled``, even
        # ``connect``. That failure would say nothing about the code under test.
        kind = STALL_THREAD if stalls_only_thread and not _is_tercets_thread(thread) else STALL_PROCESS
        shortest_ms, longest_ms = _STALL_MS_RANGE
        milliseconds = int(shortest_ms * (longest_ms / shortest_ms) ** fraction)
        if self.longest_stall_seconds is not None:
            milliseconds = min(milliseconds, int(self.longest_stall_seconds * 1000))
        return _KindAndLength(kind, microseconds=1000 * milliseconds)

    def _chooses_stall(self, visit: str) -> bool:
        """Return whether the seed turns the preemption at this visit into a stall."""
        if Preempt.STALLS not in self._mode or not self._stalls_left:
            return False
        # Each random value is derived from the seed and a label. So the probability is the same throughout a
        # run, and each visit gets its own draw.
        stall_probability = self._seeded_choice(_STALL_PROBABILITIES, "stall share")
        return self._seeded_fraction(f"stall/{visit}") < stall_probability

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
                site.next_preempted_visit = self._choose_next_preempted_visit(site)
        self._sites_by_key[key] = site
        return site

    def _seed_may_preempt(self, site: _Site, action: str) -> bool:
        """Return whether the run's mode allows random preemptions at a site, which is a place in the code.

        Args:
            action: What the thread does there. This is the name of a call, such as "acquire", or a point
                inside the code under test, such as "enter-work".
        """
        if site.name in self.unsafe_sites:  # a preemption there has hung an earlier run
            return False
        if action.startswith(_IN_CODE_ACTION_PREFIXES):
            return Preempt.CODE in self._mode
        return self._mode != Preempt.NEVER  # every other mode includes calls

    def _seeded_fraction(self, purpose: str) -> float:
        """Return a number between 0 and 1, exclusive, that depends only on the seed and ``purpose``."""
        digest = blake2b(f"{self._engine.seed}/{purpose}".encode(), digest_size=6).digest()
        return (int.from_bytes(digest) + 1) / (2**48 + 1)  # the digest has 48 bits

    def _seeded_choice(self, choices: tuple[float, ...], purpose: str) -> float:
        """Return one of ``choices``, which depends only on the seed and ``purpose``."""
        return choices[int(self._seeded_fraction(purpose) * len(choices))]

    def _choose_next_preempted_visit(self, site: _Site) -> int:
        """Return the number of the next visit of ``site`` that the seed preempts.

        Visit n is to be preempted with the probability rate / n. Instead of drawing a random number at each
        visit, this method draws the length of the gap, by inverse transform sampling. After visit v, the
        probability that no visit up to m is preempted is about ``p = (v / m) ** rate``. So it draws p
        uniformly, and solves for m: ``m = v * p ** (-1 / rate)``.
        """
        drawn = self._seeded_fraction(f"{site.name}/{site.visits}")
        probability = max(drawn, 1e-6)  # p in the formula; the lower bound limits m
        start = max(site.visits, 0.5)  # v in the formula; with 0, the result would always be the first visit
        last_undisturbed = int(start * probability ** (-1 / self._rate))  # m in the formula
        return max(site.visits, last_undisturbed) + 1

    def _preempt(self, thread: Preemptible, frame: FrameType, fault: Preemption) -> None:
        """Record a preemption, and block the calling thread while it lasts."""
        self.fired.append(fault)
        self.on_preempt(fault, thread.name, locate(frame))
        delay_ns = fault.amount * _NS_PER_MICROSECOND
        # After the delay, the thread lets all other runnable tasks run this many more times. A ``Preemption``
        # stores that count in the field ``duration``, which it inherits from ``Fault``.
        extra_rounds = fault.duration
        if fault.is_stall:  # a long pause, whose end the test may have to wait for
            self._record_stall(thread.process, fault.kind, end_ns=self._engine.now + delay_ns)
        thread.preempted_at = fault.site  # the watchdog reads this if the run hangs meanwhile
        thread.wait_unless_hurried(self._sleep_then_yield, delay_ns, extra_rounds)
        thread.preempted_at = None

    def _record_stall(self, process: Process, kind: str, end_ns: int) -> None:
        """Note when a stall ends, so that the test, and perhaps all of ``process``, can wait until then."""
        self._last_stall_end_ns = max(self._last_stall_end_ns, end_ns)
        if kind == STALL_PROCESS:
            self.stalled_until[process] = end_ns  # none of its threads runs before that time

    async def _sleep_then_yield(self, nanoseconds: int, rounds: int) -> None:
        """Sleep, then let all other runnable tasks run ``rounds`` more times."""
        await self._sleep(nanoseconds)
        for _ in range(min(rounds, _SCHEDULED_ROUNDS_MAX)):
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
    return any(is_file_stand_in(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))


def _is_tercets_thread(thread: Preemptible) -> bool:
    """Return whether a thread starts or runs the background loop of a client or an embedded member."""
    target = getattr(thread.real_thread, "_target", None)
    return isinstance(getattr(target, "__self__", None), TrioThread)


def _is_safe_to_switch_threads(frame: FrameType, action: str) -> bool:
    """Return whether the calling thread can safely be preempted in ``frame``.

    Args:
        action: What the thread does there. It is the name of a simulated call, such as "acquire", or a point
            in Python code, such as "enter-work" for the start of the function ``work``.
    """
    if not is_guarded_thread():  # the simulator is using the real system
        return False
    # Python can call ``__del__`` whenever an object is freed, even in the middle of a simulated call. The
    # simulator's state may then be inconsistent.
    is_in_finalizer = any(caller.f_code.co_name == "__del__" for caller, _ in walk_stack(sys._getframe()))
    if is_in_finalizer:
        return False
    # A simulated call offers a preemption only where the simulator's state is consistent.
    is_call = not action.startswith(_IN_CODE_ACTION_PREFIXES)
    if is_call:
        return True
    # A point in Python code is safe unless the simulator has called that code in the middle of its own work.
    return not _is_called_back_by_simulator(frame)


def _is_called_back_by_simulator(frame: FrameType) -> bool:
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
        # and those of ``ENTRY_POINT_MODULES``, which call a program's main function and constructors.
        is_entry_point = caller.f_code.co_name == "_main" or module in ENTRY_POINT_MODULES
        if not is_entry_point:
            return True
    return False
