"""The contract of every block (docs/client.md), at every suspension point.

Each test runs a block once to list its points (see ``trial``), and then once for each point. ``runs`` has the
checks. To check a new block, add it to ``BLOCKS``. To check another way to cancel, add it to ``RUNTIMES``.

To save time, the runtimes of one library divide the points of a block among themselves. With
``EVERY_POINT=1``, which ``python -m tests.tools test-blocks`` sets, each of them takes all points.
CI runs all points of each block on Trio, but for most blocks only a part of them through the bridges.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

import anyio
import pytest

import tercet
from tercet.net.client.bridges import trio_thread
from tercet.net.client.bridges.asyncio_bridge import _BridgeThread
from tercet.net.client.bridges.asyncio_cancellation import RepeatedCancellation
from tercet.net.client.bridges.trio_thread import TrioThread
from tercet.net.client.holding import lease
from tercet.net.client.rpc import lease as rpc_lease
from tercet.net.connections.backoff import Backoff

from tests.support.net.client.blocks.member import BOUND, TTL, Clock, Member, Ticked, Ticker, member_options
from tests.support.net.client.blocks.runs import (
    Block,
    FailingRun,
    LossRun,
    Run,
    Setting,
    check_none_remains,
    open_sockets,
)
from tests.support.net.client.blocks.runtimes import RUNTIMES, Runtime


def _next_item(_: object, items: Any) -> Any:
    return anext(items) if hasattr(type(items), "__anext__") else next(items)


async def _spread_task(db: Any, key: str, held: tercet.LockHandle) -> None:
    await db.put("running", "", lease=held.lease, held=held)
    await anyio.Event().wait()  # the runtimes would take the timer of ``sleep_forever`` for their timeout


async def _job_task(db: Any, key: int, value: str, held: tercet.Attempt) -> None:
    await db.put("running", "", lease=held.lease, held=tercet.UNFENCED)
    await anyio.Event().wait()


async def _wait_for_task(db: Any, _: object) -> bool:
    with anyio.fail_after(BOUND):
        while await db.get("running") is None:
            pass
    return True


@asynccontextmanager
async def _stream_of_own_instance(db: Any) -> AsyncIterator[tercet.Stream[int]]:
    async with db.serve(Clock(), "block", ttl=TTL), db.at("block").stream(Clock.ticks) as items:
        yield items


@asynccontextmanager
async def _serve_under_lock(db: Any) -> AsyncIterator[tercet.LockHandle]:
    async with db.lock("block", ttl=TTL) as lock, db.serve(Clock(), "block", held=lock) as held:
        yield held


_SERVE = Block(
    lambda db: db.serve(Clock(), "block", ttl=TTL),
    on_loss="raises",
    has_blocking_form=False,
    shares_tasks=True,
)
_SPREAD = Block(
    lambda db: db.spread("block", ["key"], _spread_task, db, ttl=TTL),
    _wait_for_task,
    on_loss="recovers",
    has_blocking_form=False,
)
_WORK = replace(
    _SPREAD,
    open=lambda db: db.work(Ticker.jobs, _job_task, db, slots=1, ttl=TTL),
    prepare=Member.replace_table_job,
)
_LOCK = Block(lambda db: db.lock("block", ttl=TTL), on_loss="raises")
_REGISTRATION = Block(
    lambda db: db.registry("block").register("me", ttl=TTL),
    lambda db, _: db.registry("block").instances(),
    on_loss="recovers",
)
BLOCKS = {
    "client": Block(lambda run: run.open_parent("client"), lambda _, db: db.get("plain"), parent=""),
    "member": Block(
        lambda run: run.open_parent("member"),
        lambda _, db: db.get("plain"),
        parent="",
        has_blocking_form=False,
    ),
    "lease": Block(lambda db: db.lease(TTL), lambda db, own: db.put("key", "", lease=own), on_loss="raises"),
    "lock": _LOCK,
    "contended_lock": replace(_LOCK, rival_leaves_in="entering"),
    "semaphore": Block(lambda db: db.semaphore("block", 2, ttl=TTL), on_loss="raises"),
    "election": Block(
        lambda db: db.election("block").campaign("me", ttl=TTL),
        lambda _, leader: leader.proclaim("still me"),
        on_loss="raises",
    ),
    "job": Block(lambda db: db.queue("jobs").take(ttl=TTL), prepare=Member.add_job, on_loss="raises"),
    "barrier": Block(lambda db: db.barrier("block", 2, ttl=TTL), rival_leaves_in="leaving", on_loss="raises"),
    "watch": Block(lambda db: db.watch("plain", since=1), _next_item),
    "subscription": Block(lambda db: db.subscribe(Ticker, Ticked, since=0), _next_item),
    "named_subscription": Block(
        lambda db: db.subscribe(Ticker, Ticked, name="reader", ttl=TTL), _next_item, on_loss="raises"
    ),
    "registration": _REGISTRATION,
    "spread": _SPREAD,
    "work": _WORK,
    "serve": _SERVE,
    "serve_with_held": replace(_SERVE, open=_serve_under_lock),
    "serve_without_key": replace(
        _SERVE,
        open=lambda db: db.serve(Clock(), ttl=TTL),
        use=lambda db, _: db.served(Clock),
        on_loss="recovers",
    ),
    "stream": replace(_SERVE, open=_stream_of_own_instance, use=_next_item, on_loss=""),
    "mirror": Block(lambda db: db.mirror(Ticker.rows)),
    "client_and_work": replace(_WORK, cancels_parent=True, on_loss=""),
    "client_and_spread": replace(_SPREAD, cancels_parent=True, on_loss=""),
    "client_and_lock": replace(_LOCK, cancels_parent=True, on_loss=""),
    "client_and_registration": replace(_REGISTRATION, cancels_parent=True, on_loss=""),
    # The data directory persists, so a lock that one run leaves behind makes the next raise `NotAcquired`.
    "member_and_lock": Block(
        lambda db: db.lock("block", ttl=TTL, wait=0),
        parent="member",
        cancels_parent=True,
        has_blocking_form=False,
    ),
}
#: The row of each public function that returns a block. A blocking method counts as the async one.
ROW_OF = {
    "connect": "client",
    "connect_sync": "client",
    "member": "member",
    "Client.barrier": "barrier",
    "Client.lease": "lease",
    "Client.lock": "lock",
    "Client.mirror": "mirror",
    "Client.semaphore": "semaphore",
    "Client.serve": "serve",
    "Client.spread": "spread",
    "Client.subscribe": "subscription",
    "Client.watch": "watch",
    "Client.work": "work",
    "Election.campaign": "election",
    "Queue.take": "job",
    "Registry.register": "registration",
    "Target.stream": "stream",
}

#: CI runs these on every runtime. The bridges treat the other blocks like one of them.
_TYPICAL_BLOCKS = {"client", "lock", "client_and_lock", "watch"}
_LEASED_BLOCKS = [name for name, block in BLOCKS.items() if block.on_loss]


@pytest.fixture(scope="module")
def setting(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setting]:
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(lease, "REVOKE_SECONDS", BOUND / 2)  # a busy host must not make a revocation fail
        patch.setattr(trio_thread, "JOIN_SECONDS", BOUND)  # nor let a thread outlive its block
        options = stack.enter_context(member_options(tmp_path_factory.mktemp("member")))
        embedded_options = stack.enter_context(member_options(tmp_path_factory.mktemp("embedded")))
        member = stack.enter_context(Member(options))
        with tercet.connect_sync(member.url, timeout=60) as db:
            db.put("plain", "")
        yield Setting(member, embedded_options)


@pytest.fixture
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the client notice a loss, and recover from it, without waiting."""
    monkeypatch.setattr(rpc_lease, "RENEWAL_SECONDS_MAX", 0.05)
    monkeypatch.setattr(Backoff, "next_delay", lambda _: 0.001)


def for_each(blocks: Iterable[str], runtimes: Iterable[str], *, stride: int = 1) -> pytest.MarkDecorator:
    """Parametrize a test with a block, a runtime, and the slice of the points that this runtime takes.

    CI runs each block on Trio, and on one in ``stride`` of its other runtimes.
    """
    cases = []
    for number, block in enumerate(blocks):
        on_trio = [name for name in runtimes if RUNTIMES[name].library == "trio"]
        bridged = [name for name in runtimes if name not in on_trio]
        if not BLOCKS[block].has_blocking_form:
            bridged = [name for name in bridged if RUNTIMES[name].library != "blocking"]
        sample = (
            bridged if block in _TYPICAL_BLOCKS else bridged[number % min(stride, len(bridged)) :: stride]
        )
        for name in on_trio + bridged:
            library = RUNTIMES[name].library
            peers = [peer for peer in runtimes if RUNTIMES[peer].library == library]
            share = slice(peers.index(name), None, len(peers))
            if os.environ.get("EVERY_POINT") == "1":
                share = slice(None)
            marks = [] if block == "lock" and library != "blocking" else [pytest.mark.costly]
            if name not in on_trio + sample:
                marks = [pytest.mark.nightly]
            cases.append(
                pytest.param(BLOCKS[block], RUNTIMES[name], share, id=f"{block}-{name}", marks=marks)
            )
    return pytest.mark.parametrize(("block", "runtime", "share"), cases)


def check_points(kind: type[Run], setting: Setting, block: Block, runtime: Runtime, share: slice) -> None:
    """Run a block undisturbed, and then once for each point of that run that is in ``share``."""
    undisturbed = kind(setting, block, runtime, None)
    undisturbed.execute()
    is_any_disturbed = False
    for point, phase in list(undisturbed.trial.points.items())[share]:
        run = kind(setting, block, runtime, point)
        try:
            run.execute()
        except BaseException as error:
            error.add_note(f"disturbed at {point} ({phase})")
            raise
        is_any_disturbed |= bool(run.trial.disturbed_in)
    assert is_any_disturbed, "no run has reached its point"


@for_each(BLOCKS, RUNTIMES, stride=8)
def test_cancellation(setting: Setting, block: Block, runtime: Runtime, share: slice) -> None:
    check_points(Run, setting, block, runtime, share)


@pytest.mark.usefixtures("short_pauses")
@for_each(_LEASED_BLOCKS, ["trio", "anyio_on_trio", "timeout", "anyio_on_asyncio", "interrupt"], stride=3)
def test_loss(setting: Setting, block: Block, runtime: Runtime, share: slice) -> None:
    check_points(LossRun, setting, block, runtime, share)


@for_each(BLOCKS, ["trio", "timeout", "interrupt"])
def test_exception(setting: Setting, block: Block, runtime: Runtime, share: slice) -> None:
    FailingRun(setting, block, runtime, None).execute()


def test_every_public_context_manager_has_a_row() -> None:
    public = {name: getattr(tercet, name) for name in tercet.__all__}
    classes = {name: value for name, value in public.items() if inspect.isclass(value)}
    managers = [name for name, kind in classes.items() if {"__aenter__", "__enter__"} & set(dir(kind))]
    block_types = (*managers, "AbstractAsyncContextManager", "AbstractContextManager")
    functions = [(name, value) for name, value in public.items() if inspect.isfunction(value)]
    for name, kind in classes.items():
        for method, function in inspect.getmembers(kind, inspect.isfunction):
            if not method.startswith("_"):
                functions.append((f"{name.removeprefix('Sync')}.{method}", function))
    blocks = {
        name
        for name, function in functions
        if function.__module__.startswith(("tercet.net.client.", "tercet.net.embed."))
        and (
            inspect.isasyncgenfunction(getattr(function, "__wrapped__", None))
            or str(function.__annotations__.get("return")).partition("[")[0] in block_types
        )
    }
    assert blocks == ROW_OF.keys() and set(ROW_OF.values()) <= BLOCKS.keys()


@pytest.mark.parametrize("library", ["trio", "asyncio"])
@pytest.mark.parametrize("name", ["lock", "semaphore", "election", "job", "serve", "serve_with_held"])
def test_attributes_of_a_handle_describe_its_key_until_the_exit(
    setting: Setting, name: str, library: str
) -> None:
    async def main() -> None:
        async with tercet.connect(setting.member.url, timeout=60) as db:
            async with BLOCKS[name].open(db) as held:
                [row] = await db.range(prefix=held.key)
                assert (held.revision, held.lease.id, held.lease.ttl) == (row.create_revision, row.lease, TTL)
                assert not (held.lost or held.lease.lost) and 0 < held.lease.remaining < TTL
                held.check()
                assert (await db.txn(when=[held.is_held()])).succeeded
                await db.put("attached", "", lease=held.lease, held=held)
            assert held.lost and held.lease.lost and held.lease.remaining == 0
            assert not (await db.txn(when=[held.is_held()])).succeeded and await db.get("attached") is None
            for check in (held.check, held.lease.check):
                with pytest.raises(tercet.LeaseLost):
                    check()

    BLOCKS[name].prepare(setting.member)
    anyio.run(main, backend=library)


def test_named_subscription_raises_lease_lost_in_a_body_that_outlasts_its_turn(setting: Setting) -> None:
    """The points reach this order only if the bridge's thread outruns the caller."""
    with tercet.connect_sync(setting.member.url, timeout=60) as db, ThreadPoolExecutor(1) as other_thread:
        subscription = db.subscribe(Ticker, Ticked, name="late", ttl=TTL)
        with pytest.raises(tercet.LeaseLost), subscription as events:
            setting.member.revoke_leases()
            with suppress(tercet.LeaseLost):
                db.sleep(BOUND)
            other_thread.submit(next, events).result()


def test_sockets_are_closed_although_a_traceback_keeps_the_frames_of_the_loop() -> None:
    """The points reach this only if a task of the bridge ends with an error that is in a reference cycle."""

    async def stack() -> list[object]:
        return list(traceback.walk_stack(sys._getframe()))

    older_sockets = open_sockets()
    with TrioThread() as thread:
        frames = thread.call(stack)
    check_none_remains("sockets", lambda: open_sockets() - older_sockets, BOUND)
    assert frames


@pytest.mark.parametrize("name", ["watch", "subscription"])
def test_block_without_a_lease_can_outlast_an_anyio_scope(setting: Setting, name: str) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            with anyio.fail_after(BOUND):
                db = await stack.enter_async_context(tercet.connect(setting.member.url))
                items = await stack.enter_async_context(BLOCKS[name].open(db))
            assert await anext(items)

    anyio.run(main)


# The suite finds planted faults.


@pytest.mark.costly
@pytest.mark.usefixtures("short_pauses")
def test_planted_single_cancellation_after_a_loss_is_found(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RepeatedCancellation, "_repeat", RepeatedCancellation._cancel)
    monkeypatch.setattr(LossRun, "CANCELLATION_SECONDS", 0.2)
    with pytest.raises(AssertionError, match="the body still runs after the loss"):
        check_points(LossRun, setting, BLOCKS["lock"], RUNTIMES["timeout"], slice(None))


def test_planted_cleanup_that_anyio_cancels_is_found(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    older_threads = set(threading.enumerate())
    monkeypatch.setattr(_BridgeThread, "wait_for_cleanup", _BridgeThread.until)
    with pytest.raises(AssertionError, match="remain after the block"):
        check_points(Run, setting, BLOCKS["client_and_lock"], RUNTIMES["anyio_on_asyncio"], slice(None))
    for thread in set(threading.enumerate()) - older_threads:
        if thread.name == "tercet":
            thread.join()


def test_planted_abandoned_grant_is_found(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "_grant", lambda client, ttl, lease_id: client.lease_grant(ttl))
    with pytest.raises(AssertionError, match="leases remain after the block"):
        check_points(Run, setting, BLOCKS["lease"], RUNTIMES["trio"], slice(None))
