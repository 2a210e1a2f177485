"""The lab's parts: what may happen in each, what must come of it, and how to find a run in which it does not.

Every part allows all that the one before did, and more. A run follows from the part, its seed and what
somebody has written; it is shrunk and shown by what made it fail.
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

_ENDLESS = 1.0  # CPU seconds of one step, which takes some microseconds
_PRINTED = 2000  # characters of one step that are shown
_SHRINKING = 20.0  # CPU seconds, while somebody waits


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
    Part("election", "one leader in a term, and always a next one", _CUTS, elect_somebody),
    Part("log", "what is committed stays, and everybody learns of it", _LOG),
    Part("crashes", "what is committed stays, although servers die at any moment", _CRASHES),
    Part("network", "what is committed stays, although messages are lost, or late, or doubled", _LOSSES),
)


def look(
    part: Part, written: WrittenServer, runs: int, progress: Callable[[int], None] = lambda done: None
) -> SearchResult | None:
    """Play a part so many times; the first run that fails, None: none does."""
    for seed in range(runs):
        settings = _settings(part, seed)
        outcome = _play(part, written, settings, RandomChoices(settings, part.acts))
        if not outcome.valid:
            return outcome
        progress(seed + 1)
    return None


def shortest(part: Part, written: WrittenServer, failure: SearchResult) -> SearchResult:
    """The shortest run found that fails as ``failure`` does.

    Raises:
        ValueError: what has failed does not fail again: the server does not always do the same.
    """
    end = time.process_time() + _SHRINKING

    def run(schedule: Schedule) -> SearchResult:
        if time.process_time() > end:
            return msgspec.structs.replace(failure, rule="")
        return _play(part, written, schedule.settings, FixedChoices(schedule))

    return shrink(failure, 1000, plain=_PLAIN, fewest=3, run=run)


def traced(part: Part, written: WrittenServer, schedule: Schedule, program: str) -> bytes:
    """A run as a trace, with what the servers print."""
    recorder = ScheduleRecorder(schedule.settings, program=program, world=LAB_WORLD, comment=part.title)

    def hear(server: int, text: str) -> None:
        recorder.say(world.now, f"prints: {text.rstrip()[:_PRINTED]}", server)

    world = World(schedule.settings, FixedChoices(schedule), recorder, LabCore(written, hear))
    outcome = _judged(part, world)
    story = outcome.text.partition("\n")[0]  # "" when it does not fail again
    recorder.say(outcome.virtual_us, f"{outcome.rule}: {story}")
    return b"".join(recorder.chunks)


_PLAIN = Settings(seed=0, nodes=3, pre_vote=False, check_quorum=False, strict=False)
#: So many runs show what comes of a promise that was not on the disk; the later ones do not wait for it.
_PATIENT = 50


def _settings(part: Part, seed: int) -> Settings:
    """Three or five servers; what protects a leader beyond figure 2 is nothing that the lab asks for."""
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
    """A server that does not come to an end is stopped, and told where it was."""
    seen = -1

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal seen
        if world.steps == seen:
            raise TimeoutError("it does not come to an end")
        seen = world.steps

    before = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, _ENDLESS, _ENDLESS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
