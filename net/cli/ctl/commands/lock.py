"""``lock`` and ``elect``: hold a lock or leadership until interrupted or while a command runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import trio

from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.recipes.contenders import recipe_label
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.common import portable

from ..calls import unary_call
from ..concurrency import RANGE, Mutex, first_key, session
from ..connect import connect
from ..context import Context
from ..errors import ERROR, Failure
from ..exec import run_command
from ..raw_watch import RawWatch
from ..run import HELD_SIGNALS
from ..settings import Settings

ELECTION_SECONDS = 60  # Fixed: the TTL of etcdctl's elections.


def lock(context: Context) -> None:
    """``lock``."""
    context.require(
        bool(context.arguments), "lock takes a lock name argument and an optional command to execute"
    )
    _run_interruptibly(context, _lock, context.settings())


def _run_interruptibly(
    context: Context, function: Callable[..., Coroutine[Any, Any, None]], settings: Settings
) -> None:
    interruption = _Interruption()
    context.run(interruption.around, lambda: function(context, settings, interruption))


class _Interruption:
    """Handles SIGINT and SIGTERM.

    Before the first call of ``until``, a signal fails the whole command. From then on, it only
    cancels the work of that method, so that the command can still delete its key.
    """

    def __init__(self) -> None:
        self._is_starting = True
        self._received = trio.Event()

    async def around(self, body: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``body`` with signal handling, including signals that arrived while blocked."""
        with trio.open_signal_receiver(*HELD_SIGNALS) as signals:
            portable.unblock_signals(HELD_SIGNALS)
            async with trio.open_nursery() as nursery:

                async def listen() -> None:
                    async for _ in signals:
                        self._received.set()
                        if self._is_starting:
                            raise Failure(ERROR, "context canceled")

                nursery.start_soon(listen)
                await body()
                nursery.cancel_scope.cancel()

    async def until(self, work: Callable[[], Coroutine[Any, Any, None]]) -> bool:
        """Run ``work`` until it finishes or a signal arrives. Return whether it finished."""
        self._is_starting = False
        has_finished = False
        async with trio.open_nursery() as nursery:

            async def run() -> None:
                nonlocal has_finished
                await work()
                has_finished = True
                nursery.cancel_scope.cancel()

            nursery.start_soon(run)
            await self._received.wait()
            nursery.cancel_scope.cancel()
        return has_finished


async def _acquire(contender: Mutex, value: bytes, interruption: _Interruption) -> Mutex:
    """Return the contender once it holds the lock. After a signal, leave the queue and raise ``Failure``."""
    is_acquired = await interruption.until(lambda: contender.acquire(value))
    if not is_acquired:
        await contender.leave()
        raise Failure(ERROR, "context canceled")
    return contender


async def _lock(context: Context, settings: Settings, interruption: _Interruption) -> None:
    """Acquire the lock. Hold it while the given command runs, or without one, until a signal arrives."""
    async with connect(settings) as client, session(client, context.number("ttl")) as owner:
        label = recipe_label(client.world, "lock")
        contender = await _acquire(Mutex(owner, context.raw(0)), label, interruption)
        command = context.arguments[1:]
        if command:
            await _hold_during_command(contender, command, context.environment)
        else:
            response = await _read_key(client, contender.key, error_if_gone="lock lost on init")
            response.kvs[0].ClearField("value")  # scripts expect the output of etcdctl, which stores no label
            context.show("get", response)
            await _hold_until_signal(contender, interruption, error_if_lost="session expired")


async def _hold_during_command(contender: Mutex, command: list[str], environment: Mapping[str, str]) -> None:
    """Run a command under the acquired lock, and release the lock. Raise ``Failure`` if the command fails."""
    lock_variables = {
        "ETCD_LOCK_KEY": os.fsdecode(contender.key),
        "ETCD_LOCK_REV": str(contender.header.revision),
    }
    async with contender.holding("session expired"):
        failure = await run_command(command, {**environment, **lock_variables})
    await contender.leave()
    # The command's failure is raised only now, so that the lock is released first.
    if failure:
        raise failure


async def _hold_until_signal(contender: Mutex, interruption: _Interruption, *, error_if_lost: str) -> None:
    """Hold the acquired lock until a signal arrives, and release it. Raise ``Failure`` if it is lost."""
    async with contender.holding(error_if_lost):
        await interruption.until(trio.sleep_forever)
    await contender.leave()


async def _read_key(client: RpcClient, key: bytes, *, error_if_gone: str) -> rpc.RangeResponse:
    """Return a response with the contender's key. Raise ``Failure`` if the key is gone."""
    response = await unary_call(client, RANGE, rpc.RangeRequest(key=key), rpc.RangeResponse)
    if not response.kvs:
        raise Failure(ERROR, error_if_gone)
    return response


def elect(context: Context) -> None:
    """Run ``elect``: campaign with a proposal, or observe with ``--listen``."""
    context.require(
        len(context.arguments) in (1, 2),
        "elect takes one election name argument and an optional proposal argument",
    )
    settings = context.settings()
    if context.flag("listen"):
        context.require(len(context.arguments) == 1, "proposal given but -l is set")
        _run_interruptibly(context, _observe, settings)
    else:
        context.require(len(context.arguments) == 2, "no proposal argument but -l not set")
        _run_interruptibly(context, _campaign, settings)


async def _campaign(context: Context, settings: Settings, interruption: _Interruption) -> None:
    """Wait to be elected, print the proposal, and stay the leader until a signal arrives."""
    async with connect(settings) as client, session(client, ELECTION_SECONDS) as owner:
        contender = await _acquire(Mutex(owner, context.raw(0)), context.raw(1), interruption)
        context.show("get", await _read_key(client, contender.key, error_if_gone="election lost on init"))
        await _hold_until_signal(contender, interruption, error_if_lost="elect: session expired")


async def _observe(context: Context, settings: Settings, interruption: _Interruption) -> None:
    """Run ``elect --listen``: print the proposals of each successive leader until a signal arrives."""
    async with connect(settings) as client:

        async def observe() -> None:
            while True:
                await _follow_one_leader(context, client, context.raw(0) + b"/")

        await interruption.until(observe)


async def _follow_one_leader(context: Context, client: RpcClient, prefix: bytes) -> None:
    """Wait for a leader and print its proposals, until its key is deleted or the watch is canceled."""
    response = await _wait_for_leader(client, prefix)
    context.show("get", response)
    leader = response.kvs[0]
    create = rpc.WatchCreateRequest(key=leader.key, start_revision=response.header.revision + 1)
    watch = RawWatch(client, create)
    try:
        while True:
            changes = await watch.receive()
            for event in changes.events:
                if event.type == kv_pb2.Event.DELETE:
                    return
                context.show("get", rpc.RangeResponse(header=changes.header, kvs=[event.kv]))
            if changes.canceled:
                return
    finally:
        watch.close()


async def _wait_for_leader(client: RpcClient, prefix: bytes) -> rpc.RangeResponse:
    """Wait until a key exists under the prefix, and return a response with the oldest one."""
    response = await first_key(client, prefix)
    while not response.kvs:
        create = rpc.WatchCreateRequest(
            key=prefix,
            range_end=prefix_end(prefix),
            start_revision=response.header.revision + 1,
            filters=[rpc.WatchCreateRequest.NODELETE],
        )
        await _wait_for_response(client, create)
        response = await first_key(client, prefix)
    return response


async def _wait_for_response(client: RpcClient, create: rpc.WatchCreateRequest) -> None:
    watched = RawWatch(client, create)
    try:
        await watched.receive()
    finally:
        watched.close()
