"""Random streams on which an earlier change of the run has no lasting effect.

In an ordinary stream, one extra draw shifts all later ones. A follower draws a timeout for each heartbeat, so
a run without one lost heartbeat elects other leaders ever after, and no fault can be removed from a failure.
A *stable* stream starts anew in each short window of virtual time.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from .engine import Engine
from .seeds import stream

#: Much longer than the jitter of a message, and shorter than most intervals between heartbeats.
_WINDOW_NS: Final = 50_000_000


class StableStream(Random):
    """A generator whose values depend only on the seed, the window, and the owner's draws in that window.

    Args:
        purpose: Streams with different purposes are independent.
        owner: Returns the name of the caller, such as its host. Each one has values of its own.
    """

    def __init__(self, engine: Engine, purpose: str, owner: Callable[[], str] = str) -> None:
        super().__init__(0)
        self._engine = engine
        self._purpose = purpose
        self._owner = owner
        self._window = -1
        self._streams: dict[str, Random] = {}  # of that window, by owner

    def random(self) -> float:
        return self._current().random()

    def getrandbits(self, k: int, /) -> int:
        return self._current().getrandbits(k)

    def _current(self) -> Random:
        window = self._engine.now // _WINDOW_NS
        if window != self._window:
            self._window = window
            self._streams.clear()
        owner = self._owner()
        if owner not in self._streams:
            self._streams[owner] = stream(self._engine.seed, f"{self._purpose}/{window}", owner)
        return self._streams[owner]
