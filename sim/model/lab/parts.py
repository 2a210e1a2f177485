"""The parts of the lab: the faults and requirements of each, and the search for a failing run.

Each part adds faults to those of the previous one. A run is determined by the part, the seed and the
student's server. A failing run is shrunk before it is shown.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

import msgspec

from ..random.choices import Choices, FixedChoices, RandomChoices
from ..random.liveness import elect_somebody, finish
from ..random.schedule import ActionKind, Schedule, Settings
from ..random.search import SearchResult, outcome_of
from ..random.shrink import shrink
from ..random.tracing import ScheduleRecorder
from ..random.world import World
from . import LAB_WORLD
from .adapter import LabCore, WrittenServer

__all__ = ["PARTS", "Part", "look", "shortest", "traced"]

_ENDLESS = 1.0  # CPU time limit in seconds for one step, which normally takes microseconds
_PRINTED = 2000  # maximum characters of output shown per step
_SHRINKING = 20.0  # CPU time limit in seconds for shrinking, which is interactive


class Part(msgspec.Struct, frozen=True):
    """A part of the lab."""

    name: str
    title: str
    acts: frozenset[ActionKind]
    end: Callable[[World], None] = finish


_CUTS = frozenset((ActionKind.PARTITION, ActionKind.PAUSE, ActionKind.HURRY, ActionKind.PRIORITY))
_LOG = _CUTS | {ActionKind.PROPOSE}
_CRASHES = _LOG | {ActionKind.CRASH, ActionKind.CRASH_WRITE, ActionKind.SLOW_WRITE, ActionKind.SLOW_APPLY}
_LOSSES = _CRASHES | {ActionKind.DROP, ActionKind.DUPLICATE, ActionKind.DELAY}
PARTS = (
    Part("election", "at most one leader per term, and a new one after a failure", _CUTS, elect_somebody),
    Part("log", "committed entries persist and reach every server", _LOG),
    Part("crashes", "committed entries survive crashes at any time", _CRASHES),
    Part("network", "committed entries survive lost, delayed and duplicated messages", _LOSSES),
)


def look(
    part: Part, written: WrittenServer, runs: int, progress: Callable[[int], None] = lambda done: None
) -> SearchResult | None:
    """Run a part ``runs`` times and return the first failure, or None."""
    for seed in range(runs):
        settings = _settings(part, seed)
        outcome = _play(part, written, settings, RandomChoices(settings, part.acts))
        if not outcome.valid:
            return outcome
        progress(seed + 1)
    return None


def shortest(part: Part, written: WrittenServer, failure: SearchResult) -> SearchResult:
    """Return the shortest run found that violates the same rule as ``failure``.

    Raises:
        ValueError: The failure does not reproduce because the server is nondeterministic.
    """
    end = time.process_time() + _SHRINKING

    def run(schedule: Schedule) -> SearchResult:
        if time.process_time() > end:
            return msgspec.structs.replace(failure, rule="")
        return _play(part, written, schedule.settings, FixedChoices(schedule))

    return shrink(failure, 1000, plain=_PLAIN, fewest=3, run=run)


def traced(part: Part, written: WrittenServer, schedule: Schedule, program: str) -> bytes:
    """Replay a run and return its trace, including the servers' printed output."""
    recorder = ScheduleRecorder(schedule.settings, program=program, world=LAB_WORLD, comment=part.title)

    def hear(server: int, text: str) -> None:
        recorder.say(world.now, f"prints: {text.rstrip()[:_PRINTED]}", server)

    world = World(schedule.settings, FixedChoices(schedule), recorder, LabCore(written, hear))
    outcome = _judged(part, world)
    story = outcome.text.partition("\n")[0]  # "" if the failure does not reproduce
    recorder.say(outcome.virtual_us, f"{outcome.rule}: {story}")
    return b"".join(recorder.chunks)


_PLAIN = Settings(seed=0, nodes=3, pre_vote=False, check_quorum=False, strict=False)
#: The first runs let an unsaved promise cause a visible violation. Later runs report it when it is sent.
_PATIENT = 50


def _settings(part: Part, seed: int) -> Settings:
    """Return settings with 3 or 5 servers. The lab requires nothing beyond figure 2, such as PreVote."""
    rng = random.Random(f"{seed}/lab")
    return msgspec.structs.replace(
        _PLAIN, seed=seed, nodes=rng.choice((3, 3, 5)), election_ticks=rng.choice((5, 10)),
        latency_us=rng.choice((2_000, 10_000, 20_000)), write_us=rng.choice((400, 2_000, 16_000)),
        max_append_entries=rng.choice((1, 1024)), strict=seed >= _PATIENT and ActionKind.CRASH in part.acts,
    )  # fmt: skip


def _play(part: Part, written: WrittenServer, settings: Settings, choices: Choices) -> SearchResult:
    return _judged(part, World(settings, choices, core=LabCore(written)))


def _judged(part: Part, world: World) -> SearchResult:
    with _not_for_ever(world):
        return outcome_of(world, part.end)


@contextmanager
def _not_for_ever(world: World) -> Iterator[None]:
    """Raise ``TimeoutError`` inside a server handler that does not return."""
    seen = -1

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal seen
        if world.steps == seen:
            raise TimeoutError("the handler does not return")
        seen = world.steps

    before = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, _ENDLESS, _ENDLESS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
