"""The methods of ``Client`` for leases, recipes, tasks, and calls between processes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, AnyStr, TypeVar, TypeVarTuple, overload

import trio

from ...common.turns import trio_turns
from ...real.client_world import process_name
from ...statemachine.declare import TableField
from ..holding.attempt import Attempt
from ..holding.handle import Fence, LockHandle
from ..holding.lease import Lease, open_lease
from ..recipes.barrier import open_barrier
from ..recipes.contenders import recipe_label
from ..recipes.election import Election
from ..recipes.mutex import WaitQueue
from ..recipes.queue import Queue
from ..recipes.registry import Registry
from ..recipes.semaphore import SemaphoreQueue
from ..recipes.spread.runner import Runner
from ..recipes.spread.supervisor import Supervisor
from ..recipes.spread.view import Spread
from ..recipes.task_binding import bind_task, pace_task
from ..recipes.work.supervisor import WorkerSupervisor, worker_config
from .base import ClientBase

if TYPE_CHECKING:
    from tercet.net.statemachine.jobs.table import JobTable
    from tercet.net.statemachine.rows.table import Table

    from ..remote.interface import ClientEndpoints, LoopEndpoint
    from ..remote.target import Target

R = TypeVar("R")
Key = TypeVar("Key")
Ts = TypeVarTuple("Ts")


class BlockMethods(ClientBase):
    def lease(self, ttl: int = 5) -> AbstractAsyncContextManager[Lease]:
        """Grant a lease, keep it alive during an ``async with`` block, and revoke it at exit.

        Keys attached to the lease are deleted at exit, or ``ttl`` seconds after this program dies.

        Args:
            ttl: The lease's time to live in whole seconds, >= 1.

        Returns:
            A context manager that yields the ``Lease``.

        Raises:
            LeaseLost: The lease was not renewed in time, or it was revoked, which the next renewal detects
                within 2 s.
        """
        return open_lease(self._client, ttl)

    def lock(
        self, name: str | bytes, *, ttl: int = 5, wait: float | None = None
    ) -> AbstractAsyncContextManager[LockHandle]:
        """Hold a distributed lock during an ``async with`` block.

        Args:
            name: The lock's name. All clients that use it exclude each other, including ``etcdctl lock``.
            ttl: Seconds until the lock is released if this program dies or loses contact with the cluster.
            wait: Seconds to wait for the lock; 0: acquire it only if it is free; None: no limit.

        Returns:
            A context manager that yields a ``LockHandle`` with the fencing token.

        Raises:
            LeaseLost: The lease expired or was revoked, or the lock's key was deleted. Also raised if the
                cluster does not confirm at exit, within the client's timeout, that the lock was still held.
            NotAcquired: The lock did not become free within ``wait`` seconds. The body did not run.
        """
        return WaitQueue(self._client, name, "lock").hold(recipe_label(self._client.world, "lock"), ttl, wait)

    def semaphore(
        self, name: str | bytes, size: int, *, ttl: int = 5, wait: float | None = None
    ) -> AbstractAsyncContextManager[LockHandle]:
        """Hold one slot of a counting semaphore during an ``async with`` block.

        Args:
            name: The semaphore's name.
            size: The maximum number of concurrent holders, >= 1. All clients must pass the same value.
            ttl: Seconds until the slot is released if this program dies or loses contact with the cluster.
            wait: Seconds to wait for a slot; 0: acquire one only if it is free; None: no limit.

        Returns:
            A context manager that yields a ``LockHandle``.

        Raises:
            LeaseLost: The slot was lost; see ``lock``.
            NotAcquired: No slot became free within ``wait`` seconds. The body did not run.
        """
        semaphore = SemaphoreQueue(self._client, self._caches, name, size)
        return semaphore.hold(recipe_label(self._client.world, "semaphore", size), ttl, wait)

    def barrier(self, name: str | bytes, parties: int, *, ttl: int = 5) -> AbstractAsyncContextManager[int]:
        """Enter and leave an ``async with`` block together with other clients (a double barrier).

        No party enters the block until ``parties`` clients have arrived. No party continues after the block
        until all have finished it or died.

        Args:
            name: The barrier's name, shared by all parties.
            parties: The number of parties in one round, 1 to 128.
            ttl: Seconds until the others continue without this program if it dies or loses contact with the
                cluster.

        Returns:
            A context manager that yields the round's revision, which is the same for all its parties.

        Raises:
            LeaseLost: This party's lease or key was lost, and the others continue without it; see ``lock``.
        """
        return open_barrier(self._client, self._caches, name, parties, ttl)

    @overload
    def spread(
        self, name: str, keys: Table[Key, Any], task: Callable[[*Ts, Key, LockHandle], Awaitable[object]],
        *args: *Ts, ttl: int = 5, node: str | None = None,
    ) -> AbstractAsyncContextManager[Spread]: ...  # fmt: skip
    @overload
    def spread(
        self, name: str, keys: Iterable[str], task: Callable[[*Ts, str, LockHandle], Awaitable[object]],
        *args: *Ts, ttl: int = 5, node: str | None = None,
    ) -> AbstractAsyncContextManager[Spread]: ...  # fmt: skip
    def spread(
        self,
        name: str,
        keys: Iterable[Any] | TableField,
        task: Callable[[*Ts, Any, LockHandle], Awaitable[object]],
        *args: *Ts,
        ttl: int = 5,
        node: str | None = None,
    ) -> AbstractAsyncContextManager[Spread]:
        """Keep one endless task running for each key, on the nodes that are inside this ``async with`` block.

        A task is cancelled when its key moves, its node loses its lease, or the body ends. A task that raises
        or returns starts again after a pause, and one that keeps failing moves to another node. The logger
        ``tercet.spread`` reports that. The body starts after one attempt to join, and an outage never cancels
        it. See docs/spread.md for the guarantees.

        ``Spread`` describes the rare cases of failures, cancellations and interrupted writes.

        Args:
            name: The name of the work, which all nodes share; 1 to 256 bytes.
            keys: The keys that this node can run: up to 4,096 distinct strings of 1 to 256 bytes. With one
                key, the task is a singleton. With none, this node only observes. Or a ``Table`` field,
                as in ``Shop.orders``: while a row exists, one task runs for it.
            task: Called as ``await task(*args, key, held)``. Pass ``held`` to its writes, as with a lock.
            args: The first arguments of ``task``.
            ttl: Seconds until the keys of a node move if it dies or loses contact with the cluster.
            node: This node's name in a ``Placement``. None: the embedded member's name, or ``HOST:PID``.

        Returns:
            A context manager that yields a ``Spread``, which reports the owners and the live nodes.

        Raises:
            TypeError: An argument has a wrong type, or ``task`` does not take these arguments.
            ValueError: An argument is out of range, or a key is repeated. Nothing was written in either case.
            TypeError: The first call of ``task`` has shown that it is not async. The body was cancelled.
            Rejected: The node has never joined, and may not read and write below ``tercet/spread/NAME/``.
                For a table also if it may not read below ``machine/MACHINE/``, or the server is etcd.
            ClusterMismatch: Another cluster has replaced the client's. The body and the tasks were cancelled.
        """
        if node is None:
            node = self._member_name or process_name(self._client.world)
        has_table = isinstance(keys, TableField)
        paced = self._paced(bind_task(name, task, args))
        runner = Runner(self._client.world, name, node, paced, has_table=has_table)
        return Supervisor(self._client, runner, keys, ttl).hold()

    def work(
        self, jobs: JobTable[Key, R], task: Callable[[*Ts, Key, R, Attempt], Awaitable[object]], *args: *Ts,
        slots: int, labels: Collection[str] = (), grace: float = 0, ttl: int = 5, node: str | None = None,
        timeout: float | None = None,
    ) -> AbstractAsyncContextManager[None]:  # fmt: skip
        """Run the jobs of a ``JobTable`` during an ``async with`` block.

        A task that returns finishes its job, unless it was cancelled. If it raises or is interrupted, the job
        is retried as ``job_options`` describes, so its side effects may happen more than once.

        A task is cancelled if it exceeds ``timeout``, its job is deleted, the worker loses its lease, or the
        block ends. An outage does not affect the body: the worker joins again by itself. The block ends after
        all its tasks. While it ends, or while its class cannot read the jobs, the worker takes no job.

        A command with the task's own ``held`` never cancels it. If that command deletes the job or marks it
        as failed, the task continues in its slot, but nothing retries its remaining steps.

        Args:
            jobs: The field of the class, as in ``Shop.parcels``.
            task: Called as ``await task(*args, key, value, held)``, where ``held`` is an ``Attempt``.
            slots: The most tasks that run at a time, from 1 to 1,000.
            labels: The worker takes the jobs with one of these, at most 32, and those without a label.
            grace: The seconds for which running tasks may finish after the body has ended normally.
            ttl: The whole seconds after which the jobs of this worker are retried if it dies.
            node: Its name in ``JobStatus``, of at most 80 bytes. None: that of the member, or of the host.
                A worker inherits the recent failures of the previous one with this name.
            timeout: The seconds, at least 0.001, after which a task is cancelled, its ``held`` is lost, and
                its attempt fails. They include the steps after its job has finished. None: no limit.

        Raises:
            TypeError, ValueError: An argument is invalid.
            Rejected: On entry, the user may not read and write the prefix ``machine/NAME/FIELD.``.
        """
        process_id = 0
        if node is None and self._member_name:
            node = self._member_name
        elif node is None:
            node, _, digits = process_name(self._client.world).partition(":")
            process_id = int(digits or 0)  # a simulated world has only a name
        config = worker_config(jobs, task, args, node, slots, labels, timeout, process_id)
        config = replace(config, task=self._paced(config.task))
        return WorkerSupervisor(self._client, config, ttl=ttl, grace=grace).hold()

    def _paced(self, bound: Callable[..., Any]) -> Callable[..., Any]:
        get_turns = partial(trio_turns, self._client.world.clock)
        return pace_task(bound, get_turns, trio.lowlevel.checkpoint_if_cancelled)

    @overload
    def serve(
        self, instance: object, key: None = None, *, ttl: int = 5, grace: float = 0
    ) -> AbstractAsyncContextManager[None]: ...
    @overload
    def serve(
        self, instance: object, key: str, *, held: Fence = None, ttl: int = 5, grace: float = 0
    ) -> AbstractAsyncContextManager[LockHandle]: ...
    def serve(
        self, instance: object, key: str | None = None, *, held: Fence = None, ttl: int = 5, grace: float = 0
    ) -> AbstractAsyncContextManager[LockHandle | None]:
        """Let other processes call the ``remote`` methods of an object during an ``async with`` block.

        The calls are child tasks of the block. Its exit cancels them, and waits for them.

        With a key:
            The newest ``serve`` of a class and a key wins, and its entry needs a quorum. The block yields a
            ``LockHandle``, and ends like a lock: a takeover or a lost lease cancels the body and the calls,
            and raises ``LeaseLost``. A former instance may still get calls until then, so a write in the
            block or in a method needs ``held``. A normal exit confirms the key, which needs a quorum too.

        Without a key:
            The instance belongs to its process, displaces no other one, and survives outages. Its key is the
            name of the embedded member, or else ``HOST:PID`` with a random suffix. The block yields None.

        Args:
            instance: An object whose class has methods with ``@tercet.remote``.
            key: 1 to 198 bytes. None: the key of this process.
            held: The handle of a lock, a ``serve`` or a task of ``spread``, also in another task. The block
                ends with it. It is the only fence: the block yields it, methods get it, and the key has its
                lease. Only a ``serve`` with a ``held`` can take the key over.
            ttl: The whole seconds, >= 1, for which the key outlasts this process or an outage. It delays no
                takeover. Instances with equal values share a lease. It has no effect with ``held``.
            grace: The seconds for which running calls may finish after the body has ended normally, or before
                ``spread`` moves the key of ``held``. New calls wait for a successor meanwhile.

        Raises:
            Unavailable, OutcomeUnknown: On entry with a key, the cluster has not responded in time.
            Conflict: On entry, ``held`` is lost, or only the present instance of the key has a ``held``. Or
                that instance's class is neither this one, nor a base or a subclass of it.
            LeaseLost: The block has lost its key or its ``held``, or could not confirm the key at its exit.
            RuntimeError: On asyncio, another task has closed the client, which has cancelled the block.
            Rejected: The user may not read and write the prefix ``tercet/serve/CLASS/``. Or, on entry,
                each endpoint is a gRPC proxy or etcd, which cannot relay calls. No key was taken.
            TypeError, ValueError: An argument is invalid, or a type of a remote method cannot be sent. Or
                this client serves a class of the same name from another module.
        """
        return self._remote().serve(self._loop_endpoint, instance, key, held, ttl, grace)

    def at(self, key: str) -> Target:
        """Return the target of calls to the instance that is served with ``key``. This sends nothing.

        A call needs no quorum. With authentication, it needs write permission on the prefix
        ``remote/CLASS/``, and read permission on the prefix ``tercet/serve/CLASS/``.

        Raises:
            TypeError, ValueError: The key is no ``str`` of 1 to 198 bytes.
        """
        return self._remote().at(self._loop_endpoint, key)

    async def served(self, kind: type) -> list[str]:
        """Return the sorted keys with which a class or its subclasses are served. This needs a quorum.

        A process that is lost stays listed for its ``ttl``. One that is cut off from the quorum is then
        omitted, although it may still run.
        """
        from ..remote.interface import served_keys  # lazy, as in ``_remote``

        return await served_keys(self._client, kind)

    def _remote(self) -> ClientEndpoints:
        client = self._client
        if not self._remotes:
            from ..remote.interface import ClientEndpoints  # lazy: most programs make no call

            self._remotes.setdefault(None, ClientEndpoints(client, self._member_name))
        return self._remotes[None]

    def _loop_endpoint(self) -> LoopEndpoint:
        """Return the endpoint of the client's own loop."""
        remote = self._remote()
        local = remote.by_loop.get(None)
        if local is None or local.driver.is_closed:  # a client can be opened again
            from ..remote.trio_loop import TrioLoop

            local = remote.open_endpoint(None, TrioLoop(self._rpc))
        return local

    def election(self, name: AnyStr) -> Election[AnyStr]:
        """Return the leader election called ``name``, to campaign in it or to observe its leader."""
        return Election(self._client, name)

    def queue(self, name: AnyStr) -> Queue[AnyStr]:
        """Return the job queue called ``name``."""
        return Queue(self._client, self._caches, self._queue_contention, name)

    def registry(self, service: AnyStr) -> Registry[AnyStr]:
        """Return the registry of the instances of ``service``."""
        return Registry(self._client, service)
