"""The plan of a simulated test (its seed and faults), and a compact text form for the command line.

``7`` is a seed without faults. ``7,pause@120+400:c1,kill@0+400:a~send3:a`` adds faults in the text form of
``sim.faults.schedules``. ``7,pct`` schedules tasks by priority (probabilistic concurrency testing, PCT).

``preempt:a/2=50~jobs.py:31:acquire*3`` delays the second thread of a for 50 µs, when it acquires a lock in
that line for the third time. ``stall-thread:`` and ``stall-process:`` have the same form.
``7,preempt=calls+code+delays+stalls`` lets the seed choose the preemptions.

With ``7,posix``, a power cut may lose everything that POSIX allows, and not only what ext4 or XFS can lose.

``7,stable,storm:...`` lets a storm choose faults during the run (``sim.faults.storm_plan``). With ``stable``,
a fault does not shift the later random values of hosts and links (``sim.engine.stable_stream``).

A preemption is stored as a ``Fault`` and reuses its fields. ``amount`` is the delay in µs, and ``count`` says
at which visit of the line it happens. ``duration`` is the number of rounds that the thread sits out
(``host_os.preemption``). ``+2`` after the thread's number means two rounds.
"""

from __future__ import annotations

import random
import re
from collections.abc import Collection, Iterable
from typing import Literal, TypeAlias

import msgspec

from tercet.core.suggest import unknown_name_message

from ..faults.catalog import Fault, Schedule, kinds_aimed_as
from ..faults.schedules import format_fault, read_fault
from ..faults.storm_plan import STORM_PREFIX, StormPlan, read_storm
from ..host_os.preemption import STALL_PROCESS, STALL_THREAD, Preempt, Preemption

#: What a power cut may lose: as much as on ext4 or XFS, or everything that POSIX allows.
FileSystem: TypeAlias = Literal["common", "posix"]

_PREEMPTION_PATTERN = re.compile(
    r"(?P<kind>[\w-]+):(?P<host>[^/]+)/(?P<thread>[1-9]\d*)(\+(?P<rounds>\d+))?"
    r"(=(?P<microseconds>\d+))?~(?P<site>[\w.:-]+)(\*(?P<visit>[1-9]\d*))?"
)
_PREEMPT_MODES_BY_NAME = {str(mode.name).lower(): mode for mode in Preempt}
# The probabilities with which a random run gets each optional mode of preemption.
_P_PREEMPT_IN_CODE = 0.2  # it also preempts inside Python code
_P_DELAYS = 0.75  # each preemption takes time; only in a test with faults
_P_STALLS = 0.33  # threads and processes also stall; only in a run that may have pauses


class TestPlan(msgspec.Struct, frozen=True):
    """A seed, a fault schedule, and whether to use PCT (``sim.host_os.scheduler_hook.Priorities``)."""

    __test__ = False  # keeps pytest from collecting this class

    seed: int = 0
    schedule: Schedule = ()
    pct: bool = False
    preempt: Preempt = Preempt.NEVER  # where the seed preempts threads
    file_system: FileSystem = "common"
    stable_random: bool = False  # as in every storm, and in the plans to which it shrinks
    storm: StormPlan | None = None

    def __str__(self) -> str:
        """Return the text form, which ``read_plan`` parses. It omits the parts that have default values."""
        parts = [str(self.seed)]
        if self.pct:
            parts.append("pct")
        if self.file_system == "posix":
            parts.append("posix")
        modes = [name for name, mode in _PREEMPT_MODES_BY_NAME.items() if mode in self.preempt]
        if modes:
            parts.append("preempt=" + "+".join(modes))
        if self.stable_random:
            parts.append("stable")
        if self.storm is not None:
            parts.append(str(self.storm))
        parts += [format_plan_fault(fault) for fault in self.schedule]
        return ",".join(parts)


def choose_preemption(rng: random.Random, kinds: Collection[str], *, may_delay: bool) -> Preempt:
    """Choose where and how the threads of a random run are preempted.

    Args:
        kinds: The kinds of fault that the run may have.
        may_delay: Whether the run may get the mode ``DELAYS``, in which each preempted thread loses some
            virtual time. False if the test allows no faults.
    """
    # Every run preempts at the calls of locks, queues, files and sockets.
    mode = Preempt.CALLS
    # Preempting inside Python code is several times slower, so only some runs do it.
    if rng.random() < _P_PREEMPT_IN_CODE:
        mode |= Preempt.CODE
    if may_delay and rng.random() < _P_DELAYS:
        mode |= Preempt.DELAYS
    # A stall stops a thread or a process for seconds, so it needs a test that allows pauses.
    if kinds_aimed_as("pause", kinds) and rng.random() < _P_STALLS:
        mode |= Preempt.STALLS
    return mode


def format_plan_fault(fault: Fault) -> str:
    """Return the text form of a fault. That of a preemption omits the parts that have default values."""
    if not isinstance(fault, Preemption):
        return format_fault(fault)
    # For example, "preempt:web/2+1=50~jobs.py:31:acquire*3" stops thread 2 of the host "web" at its third
    # visit of that site. The thread sits out 1 extra round of the other threads, and 50 microseconds pass.
    rounds = f"+{fault.duration}" if fault.duration else ""
    microseconds = f"={fault.amount}" if fault.amount else ""
    visit = f"*{fault.count}" if fault.count > 1 else ""
    return f"{fault.kind}:{fault.targets[0]}/{fault.thread}{rounds}{microseconds}~{fault.site}{visit}"


def sorted_by_time(faults: Iterable[Fault]) -> Schedule:
    """Sort faults, with or without triggers, by their times."""
    return tuple(sorted(faults, key=msgspec.structs.astuple))


def read_plan(text: str) -> TestPlan:
    """Parse the text form of a plan: a seed, followed by options and faults, as in "7,pct,pause@120+400:c1".

    Raises:
        ValueError: The text is invalid. The message names the invalid part.
    """
    seed, *parts = text.strip().split(",")
    preempt = Preempt.NEVER
    storm = None
    fault_texts = []
    for part in parts:
        if part.startswith("preempt="):
            preempt |= _parse_preempt_modes(part.removeprefix("preempt="))
        elif part.startswith(STORM_PREFIX):
            if storm is not None:
                raise ValueError(f"a plan can have only one storm, got a second one: {part!r}")
            storm = read_storm(part)
        # These flags are looked up below. Any other part must be a fault.
        elif part not in ("pct", "posix", "stable"):
            fault_texts.append(part)
    if not seed.isdecimal():
        raise ValueError(f"a plan must start with a seed, as in 7,pause@120+400:c1; got {seed!r}")
    schedule = sorted_by_time(_parse_fault(fault_text) for fault_text in fault_texts)
    return TestPlan(
        seed=int(seed),
        schedule=schedule,
        pct="pct" in parts,  # tasks are scheduled by random priorities
        preempt=preempt,
        file_system="posix" if "posix" in parts else "common",
        stable_random="stable" in parts,
        storm=storm,
    )


def _parse_preempt_modes(text: str) -> Preempt:
    """Parse kinds of preemption, such as "calls+code"."""
    modes = Preempt.NEVER
    for name in text.split("+"):
        if name not in _PREEMPT_MODES_BY_NAME:
            raise ValueError(unknown_name_message("kind of preemption", name, _PREEMPT_MODES_BY_NAME))
        modes |= _PREEMPT_MODES_BY_NAME[name]
    return modes


def _parse_preemption(text: str) -> Preemption:
    """Parse a preemption, such as "preempt:a/2=50~jobs.py:31:acquire*3".

    The example delays thread 2 of host a for 50 µs at its third visit of ``jobs.py:31:acquire``. The rounds,
    the delay and the visit are optional.
    """
    match = _PREEMPTION_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(
            f"expected preempt:HOST/THREAD+ROUNDS=MICROSECONDS~FILE:LINE:CALL*VISIT, got {text!r}"
        )
    rounds = int(match["rounds"] or 0)
    microseconds = int(match["microseconds"] or 0)
    visit = int(match["visit"] or 1)
    # A preemption inherits the general fields of ``Fault``, and gives three of them its own meaning.
    return Preemption(
        at=0,  # unused, because a preemption starts at a place in the code and not at a time
        kind=match["kind"],
        duration=rounds,
        targets=(match["host"],),
        amount=microseconds,
        count=visit,
        thread=int(match["thread"]),
        site=match["site"],
    )


def _parse_fault(text: str) -> Fault:
    kind, _, _ = text.partition(":")
    if kind in ("preempt", STALL_THREAD, STALL_PROCESS):
        return _parse_preemption(text)
    return read_fault(text)
