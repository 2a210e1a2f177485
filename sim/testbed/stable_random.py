"""Give each host stable random streams of its own (``sim.engine.stable_stream``), for the plans of storms."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from ..engine.escape_guard import is_guarded_thread
from ..engine.stable_stream import StableStream
from ..host_os.kernel import Kernel


@contextmanager
def stable_random(kernel: Kernel) -> Iterator[None]:
    """Stabilize ``os.urandom``, the choices of the kernel, and the functions of the module ``random``."""

    def calling_host() -> str:
        process = kernel.calling_process()
        return "" if process is None else process.host.name

    engine = kernel.sim.engine
    kernel.entropy = StableStream(engine, "entropy", calling_host)
    kernel.io_choices = StableStream(engine, "io", calling_host)
    functions = _RandomFunctions(StableStream(engine, "global", calling_host))
    draws: dict[str, Any] = {"random": functions.random, "getrandbits": functions.getrandbits}
    # The other functions of the module, such as ``uniform``, call these two methods of its hidden generator.
    with patch.multiple(random._inst, **draws), patch.multiple(random, getstate=functions.getstate, **draws):
        yield


class _RandomFunctions:
    """Stand-ins for the module ``random``. They use the stable stream until a program takes control.

    A program that seeds the module, or saves its state, expects a sequence that it can repeat. So the
    module's own generator serves all draws once its state has changed.
    """

    def __init__(self, stable: StableStream) -> None:
        self._stable = stable
        self._random = random.random
        self._getrandbits = random.getrandbits
        self._getstate = random.getstate
        self._initial_state = random.getstate()

    def _is_stable(self) -> bool:
        return is_guarded_thread() and self._getstate() == self._initial_state

    def random(self) -> float:
        return self._stable.random() if self._is_stable() else self._random()

    def getrandbits(self, k: int, /) -> int:
        return self._stable.getrandbits(k) if self._is_stable() else self._getrandbits(k)

    def getstate(self) -> tuple[Any, ...]:
        if self._is_stable():
            self._random()  # changes the state
        return self._getstate()
