"""Preempt threads at calls that need not block, and inside the code under test.

A *site* is a line of the code under test, with what happens there: a call of a lock, queue, file or socket,
the start of a function, the return from a built-in function, or the end of a loop's iteration. The last three
are close to where CPython can release the GIL. The GIL prevents races on other lines.

The seed preempts the n-th visit of a site with a probability of about rate / n. So the length of a run need
not be known, and a hot loop does not use up the preemptions. Each site has its own random sequence, so a
cache that is warm in one process and cold in another does not shift the decisions at other sites.

A *stall* is a preemption that lasts up to many seconds, as after SIGSTOP or during swapping. It holds back
one thread or all threads of one process, while the other processes of the host go on. It counts as a pause.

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
from typing import Any, Final, Protocol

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

#: Where code comes from. The harness runs the test, and what it does must not affect the run.
TESTED, LIBRARY, SIMULATOR, HARNESS = range(4)
_HARNESS: Final = (
    "trio._core.", "importlib._bootstrap.", "_frozen_importlib.", "_pytest.", "hypothesis.",
    "coverage.", "execnet.", "tercet.sim.host_os.commands.seeded_hash.",
)  # fmt: skip
_LIBRARIES: Final = frozenset({*sys.stdlib_module_names, "tercet", "trio", "outcome", "sniffio"})
_RATES: Final = (1.0, 0.3, 0.1, 0.03)
#: The longest delay, which is CPython's switch interval. The shortest is a thousandth of it.
_DELAY_MICROSECONDS: Final = 5000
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
#: The seed preempts at most this often in a run, and looks at this many events inside Python code.
_PREEMPTIONS_MAX, _EVENTS_MAX = 1000, 50_000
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
    """The part of ``kernel.HostThread`` that the preemptor uses."""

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
    def __missing__(self, module: Any) -> int:
        name = f"{module}."
        if name.startswith(_HARNESS):
            origin = HARNESS
        elif name.startswith("tercet.sim."):
            origin = SIMULATOR
        elif name.startswith("namedtuple_"):  # the generated ``__new__`` of any named tuple
            origin = LIBRARY
        else:
            origin = LIBRARY if name.partition(".")[0] in _LIBRARIES else TESTED
        self[module] = origin
        return origin


#: The origin of each module, by its name.
ORIGINS: Final = _Origins()


def tested_frame(frame: FrameType) -> FrameType:
    """Return the innermost frame of the code under test, from ``frame`` outward, or else ``frame``."""
    found: FrameType | None = frame
    while found is not None and ORIGINS[found.f_globals.get("__name__")] != TESTED:
        found = found.f_back
    return found or frame


def locate(frame: FrameType) -> str:
    """Return text such as "work at jobs.py:31"."""
    return f"{frame.f_code.co_name} at {basename(frame.f_code.co_filename)}:{frame.f_lineno}"


class _Site:
    __slots__ = ("due", "name", "visits", "visits_by_thread")

    def __init__(self, name: str) -> None:
        self.name = name
        self.visits = 0
        self.due = 0  # the next visit that the seed preempts; 0 for none
        self.visits_by_thread: dict[tuple[str, int], int] = {}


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
        self._mode = Preempt.NEVER
        self._scheduled: dict[tuple[str, int, str, int], Preemption] = {}
        self._events_left = 0.0
        self._watches_loops = False
        self._rate = 0.0
        self._sites: dict[tuple[str, int, str], _Site] = {}
        self._sites_by_name: dict[str, _Site] = {}  # files in different directories can have one name
        self._started: dict[str, int] = {}
        self._running: dict[str, dict[Preemptible, None]] = {}
        self._ignored: set[Preemptible] = set()  # the threads that are inside ``ignoring_code``

    def plan(self, mode: Preempt, scheduled: Iterable[Preemption]) -> None:
        """Set the preemptions of the run, before it begins."""
        self._mode = mode
        self._scheduled = {(one.targets[0], one.thread, one.site, one.count): one for one in scheduled}
        self._rate = _RATES[int(self._uniform("rate") * len(_RATES))]
        if Preempt.STALLS in mode:  # only a part of the preemptions become stalls
            self._rate = max(_RATES)
        if any(site.rpartition(":")[2].startswith(_IN_CODE) for _, _, site, _ in self._scheduled):
            self._events_left = float("inf")
        elif Preempt.CODE in mode:
            self._events_left = _EVENTS_MAX
        # This displaces the trace function of a debugger, so a replay does it only if it has to.
        self._watches_loops = Preempt.CODE in mode or any(
            site.endswith(_ITERATION) for _, _, site, _ in self._scheduled
        )

    def end_stalls(self) -> int:
        """Start no more stalls. Return when the last one ends in virtual ns, or -1 if there was none."""
        self._may_stall = False
        return self._stalls_end

    def add(self, thread: Preemptible) -> tuple[str, int]:
        """Register a new thread, and return its host and number. A lone thread is never preempted."""
        host = thread.process.host.name
        running = self._running.setdefault(host, {})
        running[thread] = None
        if len(running) > 1 or thread.main is not thread.thread:
            self.has_threads = True
            for one in (next(iter(running)), thread):  # any others already have a rival
                one.is_preemptible = bool(self._mode or self._scheduled)
        self._started[host] = self._started.get(host, 0) + 1
        return host, self._started[host]

    def remove(self, thread: Preemptible) -> None:
        """Forget a thread that has ended."""
        del self._running[thread.process.host.name][thread]

    def at_call(self, thread: Preemptible, frame: FrameType, call: str, *, by_own_line: bool = False) -> None:
        """Visit the site of ``call``, which ``frame`` makes. ``thread`` is the caller, and is preemptible.

        Args:
            by_own_line: Each line of the user's own code that leads to the call has a site of its own. All
                statements of an application pass through one line of its ORM, which would soon be a hot site.
        """
        if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
            self._visit(thread, frame, call, by_own_line)
            return
        inner: FrameType | None = None  # the innermost frame of a library
        stand_in = frame  # the outermost frame of the simulator below it
        outer: FrameType | None = frame
        while outer is not None and (origin := ORIGINS[outer.f_globals.get("__name__")]) != TESTED:
            if origin == HARNESS:
                return
            if inner is None and origin == LIBRARY:
                inner = outer
            elif inner is None:
                stand_in = outer
            outer = outer.f_back
        # One line can reach several calls through a library, and some of them only while a cache is cold.
        self._visit(thread, outer or inner or frame, (inner or stand_in).f_code.co_name, by_own_line)

    def watch_code(self, thread: Preemptible) -> None:
        """Visit the sites inside Python code from now on, if the run has any. ``thread`` is the caller."""
        if self._events_left <= 0 or sys.getprofile() is not None or thread in self._ignored:
            return

        def on_event(frame: FrameType, event: str, argument: Any) -> None:
            self._events_left -= 1
            if self._events_left < 0:
                self.stop_watching()
            elif event == "c_return":
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._visit(thread, frame, "after-" + argument.__name__)
            elif event == "call":
                origin, caller = ORIGINS[frame.f_globals.get("__name__")], frame.f_back
                if origin == TESTED:
                    self._watch_loops(thread, frame)
                    self._visit(thread, frame, "enter-" + frame.f_code.co_name)
                elif origin == LIBRARY and caller and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    self._visit(thread, caller, "enter-" + frame.f_code.co_name)
            elif event == "return" and ORIGINS[frame.f_globals.get("__name__")] == SIMULATOR:
                caller = frame.f_back  # of a stand-in for a built-in function, such as ``time.time``
                if caller is not None and ORIGINS[caller.f_globals.get("__name__")] == TESTED:
                    self._visit(thread, caller, "after-call")

        if self._watches_loops:
            for frame, _ in walk_stack(sys._getframe()):
                if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                    self._watch_loops(thread, frame)
            sys.settrace(_enable_frame_tracing)
        sys.setprofile(on_event)

    @contextmanager
    def ignoring_code(self, thread: Preemptible | None) -> Iterator[None]:
        """Preempt the calling thread only at calls in the body. Imports would use up the events of a run."""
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
        """Visit a site at each backward jump. A loop over a shared dictionary may contain no call."""
        if not self._watches_loops:
            return
        previous = frame.f_lasti

        def on_line(frame: FrameType, event: str, _: object) -> None:
            nonlocal previous
            if event != "line":
                return
            has_jumped_back, previous = frame.f_lasti <= previous, frame.f_lasti
            self._events_left -= 1
            if self._events_left < 0:
                self.stop_watching()
            elif has_jumped_back and frame.f_lasti in _loop_starts(frame.f_code):
                self._visit(thread, frame, _ITERATION)

        frame.f_trace = on_line

    def _visit(self, thread: Preemptible, frame: FrameType, what: str, by_own_line: bool = False) -> None:
        if _imports_in_progress and is_importing():  # only the first run in a process would see this visit
            return
        # Reading ``f_code`` would be slow, because it raises an audit event.
        key = frame.f_globals.get("__file__") or "script", frame.f_lineno, what
        own = self.own_frame(frame) if by_own_line else None
        if own is not None and own is not frame:
            key = (
                own.f_globals.get("__file__") or "script",
                own.f_lineno,
                f"{basename(key[0])}:{key[1]}:{what}",
            )
        site = self._sites.get(key) or self._add_site(key)
        site.visits += 1
        count = site.visits_by_thread[thread.key] = site.visits_by_thread.get(thread.key, 0) + 1
        if site.visits != site.due and not self._scheduled:
            return
        fault = self._scheduled.get((*thread.key, site.name, count))
        if site.visits == site.due:
            site.due = self._next_due(site)
            if fault is None and len(self.fired) < _PREEMPTIONS_MAX:
                fault = self._choose(thread, site, count, what)
        if fault is not None and fault.is_stall and not self._can_stall(thread):
            return
        if fault is not None and thread.can_be_preempted() and _may_switch(frame, what):
            self._preempt(thread, frame, fault)

    def _can_stall(self, thread: Preemptible) -> bool:
        """Return False after healing, and on the test's own host, which no fault targets."""
        return self._may_stall and thread.process.host.service_manager is not None

    def _choose(self, thread: Preemptible, site: _Site, count: int, what: str) -> Preemption:
        host, number = thread.key
        visit = f"{site.name}/{site.visits}"
        chance = self._uniform(f"length/{visit}")
        kind = "preempt"
        rounds = microseconds = 0
        is_call = not what.startswith(_IN_CODE)
        if is_call and self._can_stall(thread) and self._chooses_stall(visit):
            self._stalls_left -= 1
            kind = STALL_THREAD if self._uniform(f"whole/{visit}") < 0.5 else STALL_PROCESS
            shortest, longest = _STALL_MS
            microseconds = 1000 * int(shortest * (longest / shortest) ** chance)
        elif Preempt.DELAYS in self._mode:
            microseconds = int(_DELAY_MICROSECONDS * 1000**-chance)
        elif is_call and self._uniform(f"disk/{visit}") < 0.5 and _is_in_file_call():
            # Even a healthy disk takes time. Rivals that poll for a lock, as SQLite does, wake up meanwhile.
            microseconds = int(_DELAY_MICROSECONDS * chance)
        else:
            rounds = int(chance * _ROUNDS)
        return Preemption(0, kind, rounds, (host,), microseconds, count=count, thread=number, site=site.name)

    def _chooses_stall(self, visit: str) -> bool:
        if Preempt.STALLS not in self._mode or not self._stalls_left:
            return False
        share = _STALL_SHARES[int(self._uniform("stall share") * len(_STALL_SHARES))]
        return self._uniform(f"stall/{visit}") < share

    def _add_site(self, key: tuple[str, int, str]) -> _Site:
        name = re.sub(r"[^\w.:-]", "", f"{basename(key[0])}:{key[1]}:{key[2]}")
        if (site := self._sites_by_name.get(name)) is None:
            site = self._sites_by_name[name] = _Site(name)
            is_chosen = Preempt.CODE in self._mode if key[2].startswith(_IN_CODE) else bool(self._mode)
            if is_chosen and name not in self.unsafe_sites:
                site.due = self._next_due(site)
        self._sites[key] = site
        return site

    def _uniform(self, purpose: str) -> float:
        """Return a number between 0 and 1, exclusive, that depends only on the seed and ``purpose``."""
        digest = blake2b(f"{self._engine.seed}/{purpose}".encode(), digest_size=6).digest()
        return (int.from_bytes(digest) + 1) / (2**48 + 1)

    def _next_due(self, site: _Site) -> int:
        chance = max(self._uniform(f"{site.name}/{site.visits}"), 1e-6)
        return max(site.visits, int((site.visits or 0.5) * chance ** (-1 / self._rate))) + 1

    def _preempt(self, thread: Preemptible, frame: FrameType, fault: Preemption) -> None:
        self.fired.append(fault)
        self.on_preempt(fault, thread.name, locate(frame))
        if fault.is_stall:
            end = self._engine.now + fault.amount * 1000
            self._stalls_end = max(self._stalls_end, end)
            if fault.kind == STALL_PROCESS:
                self.stalled_until[thread.process] = end
        thread.preempted_at = fault.site
        thread.give_way(self._wait, fault.amount * 1000, fault.duration)
        thread.preempted_at = None

    async def _wait(self, nanoseconds: int, rounds: int) -> None:
        """Wait for events of the engine. Each follows all runnable tasks, and all events that are due."""
        for delay in (nanoseconds, *[0] * min(rounds, _PREEMPTIONS_MAX)):
            done = trio.Event()
            self._engine.after(delay, trio.Event.set, done)
            await done.wait()


def _enable_frame_tracing(frame: FrameType, event: str, _: object) -> None:
    """Do nothing. Python calls the ``f_trace`` of frames only while their thread has a trace function."""


@lru_cache(4096)
def _loop_starts(code: CodeType) -> frozenset[int]:
    """Return the targets of the backward jumps at which CPython can release the GIL."""
    jumps = (one for one in dis.get_instructions(code) if "JUMP_BACKWARD" in one.opname)
    return frozenset(one.argval for one in jumps if one.opname != "JUMP_BACKWARD_NO_INTERRUPT")


def _is_in_file_call() -> bool:
    """Return whether the caller is inside a stand-in for a file or SQLite call."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))
    return any(module.startswith(_FILE_CALLS) for module in modules)


def _may_switch(frame: FrameType, what: str) -> bool:
    """Return False in the middle of a simulated call, which can run a finalizer or a ``__hash__``."""
    if not is_guarded_thread() or any(
        one.f_code.co_name == "__del__" for one, _ in walk_stack(sys._getframe())
    ):
        return False
    modules = (one.f_globals.get("__name__") for one, _ in walk_stack(frame) if one.f_code.co_name != "_main")
    return not what.startswith(_IN_CODE) or all(
        ORIGINS[module] in (TESTED, LIBRARY) or module in _WRAPPERS for module in modules
    )
