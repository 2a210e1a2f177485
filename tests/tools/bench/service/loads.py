"""The operations of the service, and the loads that call them and check their results."""

from __future__ import annotations

import itertools
import statistics
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple

import anyio
import pydantic

PAGE_ROWS: Final = 100
JOB_SLOTS: Final = 1000
_BATCH_JOBS: Final = 500
_SAMPLE_TIMEOUT_SECONDS: Final = 60.0


@dataclass
class Item:
    number: int
    name: str
    price: float
    tags: list[str]
    stock: int = 0


class Model(pydantic.BaseModel):
    number: int
    name: str
    price: float = pydantic.Field(ge=0)
    tags: list[str]
    stock: int = 0


ITEMS: Final = [Item(number, f"item {number}", number / 4, ["new", "blue"]) for number in range(1000)]
MODELS: Final = [Model(**asdict(item)) for item in ITEMS]


class Service(ABC):
    """The application in one node. A subclass implements its operations on one database."""

    def __init__(self) -> None:
        self._rows = itertools.cycle(range(0, len(ITEMS) - PAGE_ROWS, 7))
        self._job_numbers = itertools.count()
        self._additions: Counter[int] = Counter()  # by caller
        self._saves: Counter[int] = Counter()
        self._job_starts: dict[int, anyio.Event] = {}  # of the jobs that are still waiting

    @abstractmethod
    async def prepare(self) -> None:
        """Store the rows, and start a worker that calls ``on_job`` for each job."""

    @abstractmethod
    async def pids(self) -> list[int]:
        """Return the processes whose CPU time counts for this node."""

    @abstractmethod
    async def item(self, number: int) -> Item: ...

    @abstractmethod
    async def item_page(self, first: int) -> list[Item]: ...

    @abstractmethod
    async def model_page(self, first: int) -> list[Model]: ...

    @abstractmethod
    async def add(self, key: int) -> int:
        """Increment a counter, and return it."""

    @abstractmethod
    async def save(self, model: Model) -> Model:
        """Store and return the model, with a stock that is one more than the stored one."""

    @abstractmethod
    async def submit(self, jobs: list[int]) -> None: ...

    @abstractmethod
    async def has_jobs(self) -> bool: ...

    def on_job(self, number: int) -> None:
        self._job_starts.pop(number).set()

    async def sample(self, title: str, seconds: float) -> tuple[int, float]:
        """Run one of ``LOADS``. Return the number of calls, and their median latency in seconds."""
        load = LOADS[title]
        latencies = []
        end = time.monotonic() + seconds

        async def repeat(caller: int) -> None:
            while True:
                began = time.monotonic()
                await load.call(self, caller)
                now = time.monotonic()
                latencies.append(now - began)
                if now >= end:
                    return

        with anyio.fail_after(seconds + _SAMPLE_TIMEOUT_SECONDS):
            async with anyio.create_task_group() as tasks:
                for caller in range(load.callers):
                    tasks.start_soon(repeat, caller)
            # Both workers record the end of a job in the background, which is part of its cost.
            while await self.has_jobs():  # noqa: ASYNC110
                await anyio.sleep(0.02)
        return len(latencies), statistics.median(latencies)

    async def read_row(self, caller: int) -> None:
        number = next(self._rows)
        _expect(await self.item(number), ITEMS[number])

    async def read_items(self, caller: int) -> None:
        first = next(self._rows)
        page = await self.item_page(first)
        # Comparing all rows would cost about as much as reading them.
        _expect((len(page), page[0]), (PAGE_ROWS, ITEMS[first]))

    async def read_models(self, caller: int) -> None:
        first = next(self._rows)
        page = await self.model_page(first)
        _expect((len(page), page[0]), (PAGE_ROWS, MODELS[first]))

    async def increment(self, caller: int) -> None:
        self._additions[caller] += 1
        _expect(await self.add(caller), self._additions[caller])

    async def save_model(self, caller: int) -> None:
        self._saves[caller] += 1
        saved = await self.save(MODELS[caller])
        _expect(saved.stock, self._saves[caller])

    async def run_jobs(self, caller: int, count: int = 1) -> None:
        """Submit jobs in one transaction, and wait until all have started."""
        starts = {next(self._job_numbers): anyio.Event() for _ in range(count)}
        self._job_starts.update(starts)
        await self.submit(list(starts))
        for start in starts.values():
            if not start.is_set():
                await start.wait()

    async def run_batch(self, caller: int) -> None:
        await self.run_jobs(caller, _BATCH_JOBS)


def _expect(result: object, expected: object) -> None:
    if result != expected:
        raise AssertionError(f"the service returned {result!r} instead of {expected!r}")


class Load(NamedTuple):
    call: Callable[[Service, int], Awaitable[None]]  # its second argument is the number of the caller
    callers: int = 1


LOADS: Final = {
    "Read a row": Load(Service.read_row),
    "Read a row, 64 callers": Load(Service.read_row, 64),
    f"Read {PAGE_ROWS} dataclasses": Load(Service.read_items),
    f"Read {PAGE_ROWS} Pydantic models": Load(Service.read_models),
    "Increment a counter": Load(Service.increment),
    "Increment a counter, 64 callers": Load(Service.increment, 64),
    "Save a Pydantic model, 64 callers": Load(Service.save_model, 64),
    "Run a job": Load(Service.run_jobs),
    "Run a job, 64 callers": Load(Service.run_jobs, 64),
    f"Run a batch of {_BATCH_JOBS} jobs": Load(Service.run_batch),
}
