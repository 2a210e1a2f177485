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
from typing import Any, Final, Protocol, TypeAlias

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
        self._stalls_left = _STALLS_MAX  # for the seed
        self._stalls_end = -1  # when the last stall ends, in virtual ns
        self._may_stall = True  # False once the test has waited for healing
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
        self._scheduled = {
            (fault.targets[0], fault.thread, fault.site, fault.count): fault for fault in scheduled
        }
        # The seed picks one rate for the whole run, so some runs have many preemptions and others few.
        self._rate = _RATES[int(self._uniform("rate") * len(_RATES))]
        if Preempt.STALLS in mode:  # only a part of the preemptions become stalls
            self._rate = max(_RATES)

        # Sites inside Python code are found with a profile function, which is slow. So the seed gets a
        # limited number of its events. A scheduled preemption has to be reached, however many events precede
        # it.
        scheduled_actions = [fault.site.rpartition(":")[2] for fault in self._scheduled.values()]
        if any(action.startswith(_IN_CODE) for action in scheduled_actions):
            self._events_left = float("inf")
        elif Preempt.CODE in mode:
            self._events_left = _EVENTS_MAX
        # Watching loops displaces the trace function of a debugger, so a replay does it only if it has to.
        has_scheduled_loop = any(action.endswith(_ITERATION) for action in scheduled_actions)
        self._watches_loops = Preempt.CODE in mode or has_scheduled_loop

    def end_stalls(self) -> int:
        """Start no more stalls. Return when the last one ends in virtual ns, or -1 if there was none."""
        self._may_stall = False
        return self._stalls_end

    def add(self, thread: Preemptible) -> tuple[str, int]:
        """Register a new thread, and return its host and number. A lone thread is never preempted."""
        host = thread.process.host.name
        running = self._running.setdefault(host, {})
        running[thread] = None
        # A thread can race with another thread of its host. A lone thread that is not a main thread works for
        # a Trio task, and can race with the tasks.
        if len(running) > 1 or thread.main is not thread.thread:
            self.has_threads = True
            has_preemptions = bool(self._mode or self._scheduled)
            thread.is_preemptible = has_preemptions
            oldest = next(iter(running))  # the only one that can have been alone until now
            oldest.is_preemptible = has_preemptions
        self._started[host] = self._started.get(host, 0) + 1
        return host, self._started[host]

    def remove(self, thread: Preemptible) -> None:
        """Forget a thread that has ended."""
        del self._running[thread.process.host.name][thread]

    def at_call(self, thread: Preemptible, frame: FrameType, call: str, *, by_own_line: bool = False) -> None:
        """Possibly preempt the calling thread at a call of a lock, queue, file or socket.

        The call counts as a visit of the innermost line of the code under test that has led to it.

        Args:
            thread: The calling thread, which must be preemptible.
            frame: The frame that makes the call.
            call: The name of the call, such as "acquire".
            by_own_line: Each line of the user's own code that leads to the call has a site of its own. All
                statements of an application pass through one line of its ORM, which would soon be a hot site.
        """
        if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
            self._visit(thread, frame, call, by_own_line)
            return

        # From the inside outward, the stack has the simulator, perhaps a library, and the code under test.
        simulator_frame = frame  # the outermost one below the library
        library_frame: FrameType | None = None  # the innermost one
        caller: FrameType | None = frame  # ends at the code under test, or at None if the stack has none
        while caller is not None:
            origin = ORIGINS[caller.f_globals.get("__name__")]
            if origin == TESTED:
                break
            # The test runner or the import system makes this call, which must not affect the run.
            if origin == HARNESS:
                return
            if library_frame is None:
                if origin == LIBRARY:
                    library_frame = caller
                else:
                    simulator_frame = caller
            caller = caller.f_back

        # One line can reach several calls through a library, and some of them only while a cache is cold.
        # So the site is named after the function that makes the call.
        if library_frame is not None:
            self._visit(thread, caller or library_frame, library_frame.f_code.co_name, by_own_line)
        else:
            self._visit(thread, caller or frame, simulator_frame.f_code.co_name, by_own_line)

    def watch_code(self, thread: Preemptible) -> None:
        """Install a profile function in the calling thread, which can preempt it inside the code under test.

        Do nothing if the run has no such preemptions, or if the thread already has a profile function.
        """
        if self._events_left <= 0 or sys.getprofile() is not None or thread in self._ignored:
            return

        def on_event(frame: FrameType, event: str, argument: Any) -> None:
            """Visit the site of a profile event, if it has one; see ``sys.setprofile``."""
            # Profiling is slow, so it ends when the run's budget of events is used up.
            self._events_left -= 1
            if self._events_left < 0:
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
                    # Library code has no sites, so the site is the line that calls the library.
                    self._visit(thread, caller, "enter-" + frame.f_code.co_name)
            elif event == "return" and ORIGINS[frame.f_globals.get("__name__")] == SIMULATOR:
                # The replacement of a built-in function such as ``time.time`` returns.
                caller = frame.f_back
                if caller is not None and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    self._visit(thread, caller, "after-call")

        if self._watches_loops:
            for frame, _ in walk_stack(sys._getframe()):  # the running functions get no "call" event
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._watch_loops(thread, frame)
            sys.settrace(_enable_frame_tracing)
        sys.setprofile(on_event)

    @contextmanager
    def ignoring_code(self, thread: Preemptible | None) -> Iterator[None]:
        """Suspend ``watch_code`` for the calling thread in the body, so that only calls can preempt it.

        This is meant for imports, which would use up the run's budget of profile events.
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
        previous_offset = frame.f_lasti

        def on_line(frame: FrameType, event: str, _: object) -> None:
            """Visit a site if the frame has jumped back to the start of a loop; see ``sys.settrace``."""
            nonlocal previous_offset
            if event != "line":
                return
            has_jumped_back = frame.f_lasti <= previous_offset
            previous_offset = frame.f_lasti
            self._events_left -= 1
            if self._events_left < 0:
                self.stop_watching()
            elif has_jumped_back and frame.f_lasti in _loop_starts(frame.f_code):
                self._visit(thread, frame, _ITERATION)

        frame.f_trace = on_line

    def _visit(self, thread: Preemptible, frame: FrameType, action: str, by_own_line: bool = False) -> None:
        """Count that ``thread`` has reached a site, and preempt it if the schedule or the seed requires.

        Args:
            frame: Its current line is the line of the site.
            action: What happens on that line, such as "acquire" or "enter-work".
            by_own_line: See ``at_call``.
        """
        if _imports_in_progress and is_importing():  # only the first run in a process would see this visit
            return

        # Reading ``f_code`` for the file name would be slow, because it raises an audit event.
        file = frame.f_globals.get("__file__") or "script"
        key = (file, frame.f_lineno, action)
        # The user's own code excludes third-party packages. If ``frame`` is in such a package, the site is
        # the user's line, and the package's line becomes a part of the action.
        if by_own_line:
            own_frame = self.own_frame(frame)
            if own_frame is not None and own_frame is not frame:
                own_file = own_frame.f_globals.get("__file__") or "script"
                key = (own_file, own_frame.f_lineno, f"{basename(file)}:{frame.f_lineno}:{action}")
        site = self._sites.get(key)
        if site is None:
            site = self._add_site(key)

        # The seed counts the visits of all threads together, and has chosen the next one to preempt
        # (``due``). A schedule identifies a visit by the thread and that thread's own count.
        site.visits += 1
        thread_visits = site.visits_by_thread.get(thread.key, 0) + 1
        site.visits_by_thread[thread.key] = thread_visits
        is_due = site.visits == site.due
        if not is_due and not self._scheduled:
            return

        fault = self._scheduled.get((*thread.key, site.name, thread_visits))
        if is_due:
            site.due = self._next_due(site)
            # A scheduled preemption takes precedence over the seed's.
            if fault is None and len(self.fired) < _PREEMPTIONS_MAX:
                fault = self._choose(thread, site, thread_visits, action)
        if fault is None:
            return
        if fault.is_stall and not self._can_stall(thread):
            return
        # If a switch is not safe here, the preemption is dropped, not postponed.
        if thread.can_be_preempted() and _may_switch(frame, action):
            self._preempt(thread, frame, fault)

    def _can_stall(self, thread: Preemptible) -> bool:
        """Return whether a stall is allowed: not once the test waits for healing, nor on its own host."""
        return self._may_stall and thread.process.host.service_manager is not None

    def _choose(self, thread: Preemptible, site: _Site, thread_visits: int, action: str) -> Preemption:
        """Let the seed choose the kind and the length of the preemption at the current visit of ``site``.

        The result is one of four: a long stall, a short delay, the latency of a disk, or a preemption that
        takes no time and only lets the other threads go first.

        Args:
            thread_visits: How often this thread has reached the site. A replay finds the visit by this.
            action: What happens at the site: a call such as "acquire", or an event such as "enter-work".
        """
        host, thread_number = thread.key
        # ``_uniform`` hashes its argument with the seed. Each label below thus gives an independent random
        # number between 0 and 1 for this visit.
        visit = f"{site.name}/{site.visits}"
        fraction = self._uniform(f"length/{visit}")  # the position within the range of lengths
        kind = "preempt"
        rounds = 0
        microseconds = 0
        is_call = not action.startswith(_IN_CODE)
        if is_call and self._can_stall(thread) and self._chooses_stall(visit):
            # A stall, which holds back this thread or its whole process with equal probability.
            self._stalls_left -= 1
            kind = STALL_THREAD if self._uniform(f"whole/{visit}") < 0.5 else STALL_PROCESS
            shortest_ms, longest_ms = _STALL_MS
            milliseconds = int(shortest_ms * (longest_ms / shortest_ms) ** fraction)  # log-uniform
            microseconds = 1000 * milliseconds
        elif Preempt.DELAYS in self._mode:
            # A delay between 5 µs and 5 ms, as if the operating system had run something else.
            microseconds = int(_DELAY_MICROSECONDS * _DELAY_RANGE**-fraction)  # log-uniform
        elif is_call and self._uniform(f"disk/{visit}") < 0.5 and _is_in_file_call():
            # Even a healthy disk takes time. Threads that poll for a lock, as SQLite does, wake up meanwhile.
            microseconds = int(_DELAY_MICROSECONDS * fraction)
        else:
            # No time passes. The others run first, and then for up to two more rounds.
            rounds = int(fraction * _ROUNDS)
        # The fields are those of all faults. A preemption is triggered by a visit and not at a time, so
        # ``at`` is unused, ``duration`` holds the extra rounds, and ``amount`` holds the time.
        return Preemption(
            at=0,
            kind=kind,
            duration=rounds,
            targets=(host,),
            amount=microseconds,
            count=thread_visits,
            thread=thread_number,
            site=site.name,
        )

    def _chooses_stall(self, visit: str) -> bool:
        """Return whether the seed turns the preemption at this visit into a stall."""
        if Preempt.STALLS not in self._mode or not self._stalls_left:
            return False
        # The label does not depend on the visit, so the share is the same throughout a run.
        share = _STALL_SHARES[int(self._uniform("stall share") * len(_STALL_SHARES))]
        return self._uniform(f"stall/{visit}") < share

    def _add_site(self, key: _SiteKey) -> _Site:
        """Register a site at its first visit, and choose the first visit at which the seed preempts there."""
        file, line, action = key
        # The name identifies the site in a schedule, so it has neither a directory nor special characters.
        # Several keys can therefore have one name, and then share a site.
        name = re.sub(r"[^\w.:-]", "", f"{basename(file)}:{line}:{action}")
        site = self._sites_by_name.get(name)
        if site is None:
            site = _Site(name)
            self._sites_by_name[name] = site
            if action.startswith(_IN_CODE):
                is_enabled = Preempt.CODE in self._mode
            else:
                is_enabled = bool(self._mode)
            # A site at which the seed may not preempt still counts its visits, for the scheduled preemptions.
            if is_enabled and name not in self.unsafe_sites:
                site.due = self._next_due(site)
        self._sites[key] = site
        return site

    def _uniform(self, purpose: str) -> float:
        """Return a number between 0 and 1, exclusive, that depends only on the seed and ``purpose``."""
        digest = blake2b(f"{self._engine.seed}/{purpose}".encode(), digest_size=6).digest()
        return (int.from_bytes(digest) + 1) / (2**48 + 1)  # the digest has 48 bits

    def _next_due(self, site: _Site) -> int:
        """Return the number of the next visit of ``site`` that the seed preempts.

        If visit n is preempted with probability rate / n, then none between the visits v and m is preempted
        with a probability of about (v / m) ** rate. Solving that for m turns one uniform random number into
        the next preempted visit (inverse transform sampling), so the visits in between need none.
        """
        probability = max(self._uniform(f"{site.name}/{site.visits}"), 1e-6)  # the bound keeps m finite
        start = site.visits or 0.5  # from 0, the result would always be the first visit
        last_undisturbed = int(start * probability ** (-1 / self._rate))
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
        thread.preempted_at = fault.site
        # ``duration`` is the number of extra rounds, and not a time.
        thread.give_way(self._wait, delay_ns, fault.duration)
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
    """Return whether the calling thread can safely be preempted at ``action`` in ``frame``.

    It cannot in a finalizer. Nor can it inside code that the simulator has called back in the middle of a
    system call, such as a ``__hash__`` method, because the simulator's state may be inconsistent there.
    """
    if not is_guarded_thread():
        return False
    if any(caller.f_code.co_name == "__del__" for caller, _ in walk_stack(sys._getframe())):
        return False
    # A site at a call lies at the start or the end of that call, where the simulator expects a switch.
    if not action.startswith(_IN_CODE):
        return True
    # Inside Python code, a frame of the simulator or the test runner further out means a callback, unless
    # that frame only starts the program or wraps a constructor.
    for caller, _ in walk_stack(frame):
        if caller.f_code.co_name == "_main":  # ``HostThread._main`` is at the bottom of every thread's stack
            continue
        module = caller.f_globals.get("__name__")
        if ORIGINS[module] not in (TESTED, LIBRARY) and module not in _WRAPPERS:
            return False
    return True
