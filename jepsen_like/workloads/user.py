"""Workloads from a file of the user's: what a client does, and what must be true in the end.

The file has two async functions, ``client(db, chance)`` and ``check(db)``, and perhaps ``setup(db)``, a tuple
``machines``, ``judge(calls)``, which checks all that was recorded, and ``faults(chance, members)``, for what
is to happen beside the faults that are drawn. It is loaded anew for every run, so that nothing passes from
one to the next. An error that is none of the cluster's (``TercetError``) is what the file complains about: it
is kept with the call.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import trio

from tercet.core.errors import TercetError
from tercet.core.statemachine.definition import definition_of
from tercet.net.client.client import Client
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import Schedule

from ..history.format import Header, History, Operation
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

__all__ = ["UserWorkload", "load_workload", "own_faults"]

_RETRY_SECONDS = 0.2


def load_workload(file: str) -> ModuleType:
    """Load a workload's file.

    Raises:
        ValueError: it cannot be loaded, or lacks a function; the text says which.
    """
    path = Path(file)
    name = f"tercet_workload_{path.stem}"
    spec = spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise ValueError(f"there is no file {file!r} with a workload")
    module = sys.modules[name] = module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        raise ValueError(f"{file} cannot be loaded: {type(error).__name__}: {error}") from error
    for wanted in ("client(db, chance)", "check(db)"):
        if not inspect.iscoroutinefunction(getattr(module, wanted.partition("(")[0], None)):
            raise ValueError(f"{file} needs a function: async def {wanted}")
    return module


def own_faults(file: str, seed: int, members: tuple[str, ...]) -> Schedule:
    """What the file wants to happen in a run of that seed; nothing when it has no ``faults``."""
    make = getattr(load_workload(file), "faults", None)
    return () if make is None else tuple(sorted(make(stream(seed, "schedule/own"), members)))


class UserWorkload:
    """One run's clients of a file, and their record; what ``sim.run`` calls an experiment."""

    def __init__(self, seed: int, file: str, pause_ms: int) -> None:
        self.module = load_workload(file)
        self.recorder = Recorder(Header(model="own", seed=seed))
        self._file, self._pause_ms = file, pause_ms
        self._ready = trio.Event()
        self._ended = 0

    @property
    def options(self) -> dict[str, Any]:
        """Fields of ``MemberConfig``: the state machines that the file brings."""
        machines = getattr(self.module, "machines", ())
        return {"machines": tuple(map(definition_of, machines))} if machines else {}

    @property
    def upgrade(self) -> dict[str, Any]:
        """Nothing: the file has one version of each."""
        return {}

    @property
    def operations(self) -> int:
        """How many calls of ``client`` began so far."""
        return self.recorder.asked

    def history(self) -> History:
        """What was recorded, and what the file's own checker says of it."""
        found = self.recorder.history()
        judge = getattr(self.module, "judge", None)
        if judge is None:
            return found
        now = self.recorder.time(0)
        complaint = judge(found.operations)
        self.recorder.note(
            Operation(0, "judge", now, returned=self.recorder.time(0), outcome="ok", error=complaint or "")
        )
        return self.recorder.history()

    async def client(self, setting: ClientContext) -> None:
        """Be one client until ``setting.stop``. The first one prepares, the last one checks what is left."""
        draw = setting.world.rng.stream("own")
        async with Client(setting.client()) as db:
            if setting.number == 0:
                await self._prepare(db, setting)
            await self._ready.wait()
            while not setting.stop.is_set():
                await self._call("client", partial(self.module.client, db, draw), setting)
                await setting.world.clock.sleep(draw.randrange(1, self._pause_ms + 1) / 1000)
            self._ended += 1
            if self._ended == setting.count:
                await self._call("check", partial(self.module.check, db), setting)

    async def _prepare(self, db: Client, setting: ClientContext) -> None:
        """Call ``setup`` until it succeeds: faults may have begun."""
        while hasattr(self.module, "setup"):
            try:
                await self.module.setup(db)
                break
            except TercetError:
                await setting.world.clock.sleep(_RETRY_SECONDS)
        self._ready.set()

    async def _call(self, name: str, call: Callable[[], Awaitable[object]], setting: ClientContext) -> None:
        asked = Operation(setting.number, name, 0)

        async def act() -> str | None:
            result = await call()
            return None if result is None else str(result)

        try:
            await self.recorder.call(asked, act, setting.now)
        except Exception as error:  # an assertion of the file, or a mistake in it: both are what it found
            self.recorder.complain(asked, setting.now(), self._complaint(error))

    def _complaint(self, error: Exception) -> str:
        """The error with the line of the file that raised it."""
        name = Path(self._file).name
        frames = [one for one in traceback.extract_tb(error.__traceback__) if Path(one.filename).name == name]
        place = f" at {name}:{frames[-1].lineno}: {frames[-1].line}" if frames else ""
        return f"{type(error).__name__}{f': {error}' if str(error) else ''}{place}"
