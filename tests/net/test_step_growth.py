"""No step of the event loop grows with the stored data, except those listed in ``KNOWN_TO_GROW``.

Each scenario runs on simulated members at two sizes, with tiny pages and batches. A tracer counts the lines
that each function executes in one task step, and the elements that it passes to ``sorted``. Counting by
function finds a cheap loop even if another step is longer at these sizes. Other calls of C code, such as
copying a list, count as one line.
"""

from __future__ import annotations

import builtins
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from inspect import CO_COROUTINE
from pkgutil import resolve_name
from types import CodeType, FrameType
from typing import Any

import pytest
import trio
from google.protobuf.message import Message

import tercet
from tercet.core import group
from tercet.core.auth.commands import ROLE_ADD, USER_ADD
from tercet.core.etcd.convert import state_of
from tercet.core.machine import ApplyResult, Command
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evaluator import timer_runner
from tercet.net.storage import verification
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.world.backend import SimBackend
from tercet.sim.world.compute import SimCompute
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import add
from tests.support.simulated_cluster import in_cluster

SMALL, LARGE = 30, 150
KNOBS = {
    "etcd_snapshot.entries_per_step": 4,
    "chunks.chunk_records": 2,
    "history.long": 4,
    "range.page_keys": 4,
    "key_index.sort_batch": 16,
    "store.trim_records": 4,
    "lease.checkpoints_per_sweep": 4,
    "lease.expired_per_sweep": 10,
    "snapshot.commit_chunks": 1,
    "snapshot.chunk_bytes": 200,
    "snapshot.window_chunks": 2,
    "watch.responses_per_yield": 4,
    "watch.many_events": 10,
    "watch.read_events": 4,
    "commit.settle_batch": 4,
    "chunks.deletes_per_rewrite": 1,
    "chunks.rewrites": 2,
    "work_budget.steps_max": 2,
}
OPTIONS = {
    "snapshot_count": 5,
    "snapshot_catchup_entries": 2,
    "compaction_batch_limit": 4,
    "strict_reconfig_check": False,
    "corrupt_check_time": 2.0,
    "enable_lease_checkpoint": True,
    "lease_checkpoint_interval": 2.0,
}
KNOWN_TO_GROW = (
    # Registering the chunks of a commit
    "net.storage.record_chunks.ChunkCommit.done",
    "core.mvcc.chunk_map.ChunkMap.add",
    "core.mvcc.chunk_map.ChunkMap._insert_position",
    # A scrape of the metrics
    "net.server.services.watch_hub.WatchHub.pending_events",
    "net.server.services.watcher.Watcher.pending",
    # A requested progress notification
    "net.server.services.watch._Stream._queue_progress",
    "net.server.services.watcher.Watcher.accepts_progress",
    # Listing users or roles, and deleting a role
    "core.auth.commands.AuthCommands._user_list",
    "core.auth.commands.AuthCommands._role_list",
    "core.auth.store.AuthStore.delete_role",
    # Filling one page, of a fixed size
    "core.etcd.bbolt.writer.BucketWriter._leaf_body",
)
_MEMBER_CODE = re.compile(r"tercet\.(core|net)\.(?!client\.)")
#: A real member runs everything below these functions in a thread.
_THREADED = (SimCompute.run.__code__, SimBackend._apply_to_copy.__code__)
#: The checkers call a member's code too, e.g. to recover a copy of its disk. That work is not the member's,
#: except in coroutines and in these functions, which stand in for its methods.
_STAND_INS = re.compile(
    r"_Observer\.([a-z]|_checked_queries)|DriverChecker\.(_enqueue|observing)|_Leader\._propose_expiry"
)
#: These functions resume tasks. The first calls no Trio instruments, so the tracer has to find the steps.
_SCHEDULERS = ("FastScheduler._step", "unrolled_run")


def _is_checker(frame: FrameType) -> bool:
    if not frame.f_globals.get("__name__", "").startswith("tercet.sim.checkers."):
        return False
    return not (frame.f_code.co_flags & CO_COROUTINE or _STAND_INS.match(frame.f_code.co_qualname))


class StepMeter:
    """Records the most work that each function of a member does in one task step."""

    def __init__(self) -> None:
        self.most: Counter[str] = Counter()
        self._step: Counter[CodeType] = Counter()
        self._names: dict[CodeType, str] = {}  # "" for code that is not a member's
        self._threads = 0  # the frames of threads and checkers on the stack

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Count the work of all tasks during the block."""

        def counted_sorted(items: Iterable[Any], **options: Any) -> list[Any]:
            result = plain_sorted(items, **options)
            if not self._threads and self._names.get(caller := sys._getframe(1).f_code):
                self._step[caller] += len(result)
            return result

        plain_sorted, tracer = sorted, sys.gettrace()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(builtins, "sorted", counted_sorted)
            sys.settrace(self._on_call)
            try:
                yield
            finally:
                sys.settrace(tracer)
                self._end_step()

    def _end_step(self) -> None:
        for code, work in self._step.items():
            name = self._names[code]
            self.most[name] = max(self.most[name], work)
        self._step.clear()

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        code = frame.f_code
        if code.co_flags & CO_COROUTINE and frame.f_back and frame.f_back.f_code.co_qualname in _SCHEDULERS:
            self._end_step()
        if self._threads:
            return None
        if code is _THREADED[0] or code is _THREADED[1] or _is_checker(frame):
            frame.f_trace_lines = False
            self._threads += 1
            return self._on_thread_event
        if code not in self._names:
            module, function = frame.f_globals.get("__name__", ""), code.co_qualname.partition(".<locals>")[0]
            self._names[code] = f"{module[7:]}.{function}" if _MEMBER_CODE.match(module) else ""
        return self._on_event if self._names[code] else None

    def _on_event(self, frame: FrameType, event: str, argument: object) -> Any:
        if event == "line" and not self._threads:
            self._step[frame.f_code] += 1
        return self._on_event

    def _on_thread_event(self, frame: FrameType, event: str, argument: object) -> Any:
        self._threads -= event == "return"
        return self._on_thread_event


class Shelf(tercet.StateMachine):
    """Rows that expire."""

    rows: tercet.Table[int, int]

    @tercet.command
    def store(self, number: int, seconds: float) -> None:
        """Add a row and its timer."""
        self.rows[number] = number
        self.set_timer(str(number), seconds, self.drop, number)

    @tercet.command
    def drop(self, number: int) -> None:
        """Delete a row."""
        del self.rows[number]


class Run:
    """One scenario at one size. The cluster starts with the single member n1."""

    def __init__(
        self, sim: SimWorld, cluster: Cluster, client: RpcClient, size: int, meter: StepMeter
    ) -> None:
        self.sim, self.cluster, self.client, self.size = sim, cluster, client, size
        self.measuring = meter.measuring
        self.replica = cluster.replicas["n1"]

    async def store(self, kind: int, request_of: Callable[[int], Message]) -> None:
        """Apply ``size`` commands, numbered from 1, and wait for the backend."""
        results: list[object] = []
        for number in range(1, self.size + 1):
            self.replica.requests.propose(kind, request_of(number).SerializeToString(), results.append)
        await self.sim.sleep(0.6)
        assert [isinstance(one, ApplyResult) and not one.error for one in results] == [True] * self.size

    async def call(self, method: str, request: Message | None = None) -> list[bytes]:
        """Return all responses of a call."""
        call = (await self.client.connection()).start(f"/etcdserverpb.{method}")
        call.send(request.SerializeToString() if request else b"", end=True)
        responses = []
        while (response := await call.receive()) is not None:
            responses.append(response)
        return responses

    @asynccontextmanager
    async def watching(self, requests: list[rpc.WatchCreateRequest]) -> AsyncIterator[Any]:
        """Open a stream with these watches, and close it after the block."""
        call = (await self.client.connection()).start("/etcdserverpb.Watch/Watch")
        for request in requests:
            call.send(rpc.WatchRequest(create_request=request).SerializeToString())
            await call.receive()
        yield call
        call.cancel()
        await self.sim.sleep(0.1)

    def scrape(self) -> None:
        """Collect the metrics of n1."""
        for source in self.sim.world_for("n1").probe.sources:  # type: ignore[attr-defined]
            list(source())

    async def visit_everything(self) -> None:
        """Save, hash, send and install the state, compare it between members, and change the leader."""
        await self.call("Maintenance/Snapshot")
        await self.call("Maintenance/Hash")
        await self.call("Maintenance/HashKV")
        self.scrape()
        for _ in range(2):  # the log is truncated up to the previous commit
            await self.client.put(b"other", b"")
            await self.sim.sleep(0.3)
        await add(self.client, "n2")
        self.cluster.join("n2", ["n1"])
        await self.until(
            lambda: "n2" in self.cluster.replicas and self.cluster.replicas["n2"].applied_index > 5
        )
        second = self.cluster.replicas["n2"]
        assert self.cluster.parts["n2"].committer.meta.base_index, "n2 must have needed a snapshot"
        await self.until(lambda: bool(self.cluster.leader()))
        await self.sim.sleep(2.5)  # a corruption check and a lease checkpoint
        self.replica.transfer_leadership(second.member_id)
        await self.until(lambda: second.is_leader)
        await self.sim.sleep(1)

    async def until(self, condition: Callable[[], bool]) -> None:
        for _ in range(300):
            if condition():
                return
            await self.sim.sleep(0.1)
        raise AssertionError("the condition did not become true")


async def keys(run: Run) -> None:
    """Keys with one revision each, in many chunks, all attached to one lease."""
    await run.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=1, TTL=600))
    await run.store(Command.PUT, lambda number: rpc.PutRequest(key=b"k%d" % number, lease=1))
    await run.client.get(b"k1")
    with run.measuring():
        await run.call("KV/Range", rpc.RangeRequest(key=b"k", range_end=b"l"))
        await run.call("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=1, keys=True))
        await run.visit_everything()
        async with run.watching([rpc.WatchCreateRequest(key=b"k", range_end=b"l")]) as watch:
            await run.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=1))
            await watch.receive()


async def revisions(run: Run) -> None:
    """Revisions of one key, in many chunks."""
    await run.store(Command.PUT, lambda _: rpc.PutRequest(key=b"k"))
    with run.measuring():
        async with run.watching([rpc.WatchCreateRequest(key=b"k", start_revision=1)]):
            await run.visit_everything()
        await run.call("KV/Compact", rpc.CompactionRequest(revision=run.size))
        await run.call("Maintenance/Snapshot")
        await run.call("Maintenance/Defragment")


async def leases(run: Run) -> None:
    """Leases that all expire at once."""
    await run.store(Command.LEASE_GRANT, lambda number: rpc.LeaseGrantRequest(ID=number, TTL=10))
    with run.measuring():
        await run.call("Lease/LeaseLeases")
        await run.visit_everything()
        assert len(run.replica.machine.lessor) == run.size
        await run.until(lambda: not run.replica.machine.lessor)


async def watchers(run: Run) -> None:
    """Watchers of different ranges on one stream."""
    await run.client.put(b"other", b"")
    ranges = [rpc.WatchCreateRequest(key=b"%d/" % n, range_end=b"%d0" % n) for n in range(run.size)]
    async with run.watching(ranges) as watch:
        with run.measuring():
            await run.client.put(b"1/key", b"")
            await watch.receive()
            run.scrape()
            watch.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString())
            await watch.receive()
            watch.cancel()
            await run.until(lambda: not run.cluster.services["n1"].watch.hub.watcher_count)


async def users(run: Run) -> None:
    """Users and roles."""
    await run.store(USER_ADD, lambda number: rpc.AuthUserAddRequest(name=f"user{number}"))
    await run.store(ROLE_ADD, lambda number: rpc.AuthRoleAddRequest(name=f"role{number}"))
    with run.measuring():
        await run.call("Auth/UserList")
        await run.call("Auth/RoleList")
        await run.call("Auth/RoleDelete", rpc.AuthRoleDeleteRequest(role="role1"))
        await run.visit_everything()


async def rows_and_timers(run: Run) -> None:
    """Rows of a state machine, and timers that all fire at once."""
    run.sim.adopt("app")
    async with tercet.connect(*run.cluster.endpoints) as db:
        end = trio.current_time() + 15
        for number in range(run.size):
            await db.call(Shelf.store, number, end - trio.current_time())

    def row_count() -> int:
        return sum(map(len, run.replica.machine.custom.groups.values()))

    stored = row_count()
    with run.measuring():
        await run.visit_everything()
        assert row_count() >= stored
        await run.until(lambda: row_count() <= stored - 2 * run.size)


def most_work(scenario: Callable[[Run], Awaitable[None]], size: int) -> Counter[str]:
    meter = StepMeter()

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("laptop") as client:
            await scenario(Run(sim, cluster, client, size, meter))

    machines = (definition_of(Shelf),) if scenario is rows_and_timers else ()
    with override_knobs(KNOBS), pytest.MonkeyPatch.context() as patch:
        patch.setattr(group, "NODE_MAX", 4)
        patch.setattr(timer_runner, "TIMERS_PER_ENTRY", 4)
        patch.setattr(verification, "STEP_BYTES", 8 << 10)  # 4 small rows
        in_cluster(test, members=1, machines=machines, **OPTIONS)
    return meter.most


def growing(scenario: Callable[[Run], Awaitable[None]]) -> dict[str, tuple[int, int]]:
    """Return the functions whose work in one step grows, with that work at both sizes."""
    small, large = most_work(scenario, SMALL), most_work(scenario, LARGE)
    return {
        name: (small[name], work)
        for name, work in large.items()
        if work >= 3 * small[name] > 0 and work - small[name] >= (LARGE - SMALL) * 0.75
    }


def test_known_steps_exist() -> None:
    assert [resolve_name(f"tercet.{name}") for name in KNOWN_TO_GROW]


@pytest.mark.costly
@pytest.mark.parametrize(
    "scenario",
    [keys, revisions, leases, watchers, users, rows_and_timers],
)
def test_only_known_steps_grow_with_the_stored_data(scenario: Callable[[Run], Awaitable[None]]) -> None:
    found = {name: work for name, work in growing(scenario).items() if name not in KNOWN_TO_GROW}
    assert found == {}, " ".join(found)


def test_meter_finds_a_loop_over_all_leases() -> None:
    async def scenario(run: Run) -> None:
        await run.store(Command.LEASE_GRANT, lambda number: rpc.LeaseGrantRequest(ID=number, TTL=10))
        with run.measuring():
            state_of(run.replica.machine)

    assert "core.etcd.convert.state_of" in growing(scenario)
