"""The ``Rollout`` of each member of a cluster without Raft. Member 1 leads, and all have the same rows."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any, Final

import trio
from trio.testing import MockClock

import tercet
from tercet.core.machine import Machine
from tercet.core.members import MemberView
from tercet.core.rpc_errors import NOT_READY
from tercet.net.common.tasks import in_background
from tercet.net.replica.limits import Limits
from tercet.net.server.machines.rollout import Rollout
from tercet.net.statemachine.classes.definition import definition_of

from .harness import Harness
from .releases import release

#: Classes of "shop": the first, two successors, an incompatible one, and one with jobs. "o" is another name.
CLASSES: Final[dict[str, Any]] = {
    "1": release({"data": list[int]}),
    "2": release({"data": list[int]}, 2),
    "3": release({"data": list[int], "added": list[int]}, 2),
    "x": release({"data": list[str]}, 4),
    "j": release({"jobs": tercet.JobTable[int, int]}),
    "o": type("Other", (tercet.StateMachine,), {"read": tercet.query(lambda self: None)}),
}
WALL: Final = 1000.0  # at the start, as in the rows of a ``Harness``
COMMIT_INDEX: Final = 5000


class Member:
    """The inputs and the outputs of one ``Rollout``. It serves as its replica, its clock and its probe."""

    def __init__(self, cluster: Cluster, member_id: int, word: str) -> None:
        self.member_id = member_id
        self.machine = cluster.machine
        self.is_leader = member_id == 1
        self.term = 1
        self.commit_index = COMMIT_INDEX
        self.limits = Limits(max_request_bytes=1 << 20, request_timeout=7.0, peer_timeout=1.5)
        self.fitness = SimpleNamespace(has_reported_unfit=lambda other: cluster[other].is_unfit)
        self.match_index = lambda other: cluster[other].matched
        self.members = cluster.machine.members.all
        self.transfer_leadership = cluster.transfers.append
        self.monotonic = trio.current_time
        self.sleep = trio.sleep
        self.timeout = trio.move_on_after

        self.is_down = "!" in word
        self.is_unfit = False
        self.matched: int | None = COMMIT_INDEX
        self.delay = 0.0  # of its responses
        self.skew = 0.0  # of its wall clock
        self.poll_times: list[float] = []
        self.change_count = 0
        self.lines: list[dict[str, Any]] = []
        self.gauges: dict[tuple[str, str], float] = {}

        definitions = [definition_of(CLASSES[letter]) for letter in word if letter in CLASSES]
        peer_calls = SimpleNamespace(register=self._register, call_member=cluster.call_member)
        world: Any = SimpleNamespace(clock=self, probe=self)
        parts: Any = SimpleNamespace(replica=self, peer_calls=peer_calls)
        self.rollout = Rollout(world, parts, {one.name: one for one in definitions}, self._count_change)

    def _register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        self.handler = handler

    def _count_change(self) -> None:
        self.change_count += 1

    def wall(self) -> float:
        return WALL + self.skew + trio.current_time()

    def log(self, level: str, message: str, /, **fields: object) -> None:
        self.lines.append({"level": level, "message": message, **fields})

    def gauge(self, metric: str, value: float, /, *, machine: str) -> None:
        self.gauges[metric.removeprefix("tercet_machine_"), machine] = value

    def warnings(self, field: str) -> list[Any]:
        """Return this field of each warning that has it."""
        return [line[field] for line in self.lines if line["level"] == "warn" and field in line]


class Cluster(dict[int, Member]):
    """The members by ID.

    Args:
        words: One for each member: its keys of ``CLASSES``, "!" if it is down, and "L" if it is a learner.
        active: The key of the stored class; "" if there is none.
    """

    def __init__(self, words: str, active: str = "1") -> None:
        self.harness = Harness(CLASSES[active]) if active else None
        self.machine = Machine() if self.harness is None else self.harness.member
        self.transfers: list[int] = []
        numbered = dict(enumerate(words.split(), 1))
        views = [MemberView(number, "", (), is_learner="L" in word) for number, word in numbered.items()]
        self.machine.members.load(views, [])
        super().__init__({number: Member(self, number, word) for number, word in numbered.items()})
        self.leader = self[1].rollout

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        member = self[member_id]
        member.poll_times.append(round(trio.current_time(), 3))
        await trio.sleep(member.delay)
        if member.is_down:
            raise NOT_READY.fresh()
        return await member.handler(payload)

    @asynccontextmanager
    async def polling(self, seconds: float = 0.01) -> AsyncIterator[Cluster]:
        """Run the leader's loop during the block, which starts after ``seconds``."""
        async with in_background(self.leader.run):
            await trio.sleep(seconds)
            yield self

    def activations(self) -> str:
        """Return the keys of the classes that the leader should activate."""
        return "".join(key for key, one in CLASSES.items() if definition_of(one) in self.leader.activations)


def in_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn an async function into a test whose clock starts at 0, and skips each wait."""

    @wraps(test)
    def run_test(**parameters: Any) -> None:
        trio.run(partial(test, **parameters), clock=MockClock(autojump_threshold=0))

    return run_test
