"""A nursery that spans the cluster: one task for each key, on the nodes that are inside a block.

A node has one lease, and attaches two kinds of rows to it, below ``tercet/spread/NAME/``:

- ``nodes/LEASE`` is its listing: its name and its keys, as JSON.
- ``owners/KEY`` is its claim of a key. The value is its name, and the create revision is the fencing token.

After each change, every node reads all rows and computes the same assignment. It claims its keys once they
have no owner. It releases a key only after the task has ended, so two tasks of a key overlap only if a claim
has expired or an operator has deleted it.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final, NamedTuple
from urllib.parse import quote

import trio

from tercet.core.assignment import assign
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import TOO_MANY_OPERATIONS, RpcRejected, Status
from tercet.net.common.exception_groups import only_leaf
from tercet.net.common.tasks import in_background
from tercet.net.statemachine.errors import StateMachineError

from ....common.warning_limiter import WarningLimiter
from ...bridges.bridge import TaskNotAsync, is_client_error
from ...encoding import decode, encode, prefix_span
from ...lease import Lease, LeaseLost, check_ttl, first_write, open_lease
from ...observe import Observer, is_transient
from ...rpc.channel import GrpcChannel
from ...rpc.client import RpcClient
from ...rpc.errors import ClusterMismatch
from ...rpc.values import Compare, Delete, Get, KeyValue, Put
from ..mutex import RECHECK_SECONDS, LockHandle, contender_key, is_contender, owned_key
from .runner import LOGGER

#: Every node reads all claims and listings after each change, so their sizes are limited.
KEYS_MAX: Final = 4096
KEY_BYTES_MAX: Final = 256
LISTING_BYTES_MAX: Final = 1 << 20
#: Claims in one transaction: half of the default of ``--max-txn-ops``. A node halves it after a rejection.
BATCH_SIZE: Final = 64
#: The pause after a failed request, and before the first restart of a task.
PAUSE_SECONDS: Final = 0.25  # Fixed: only a pause between attempts.
#: The pause before a restart doubles up to this. A task that has run for as long starts with the first again.
BACKOFF_SECONDS_MAX: Final = 4.0  # Fixed: only a pause between attempts.
_MISCONFIGURED: Final = (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED, Status.INVALID_ARGUMENT)


@dataclass(frozen=True, slots=True)
class Placement:
    """Where the keys of ``Client.spread`` are at one revision.

    Example::

        async with db.spread("reports", ["daily"], lambda key, held: trio.sleep_forever(), node="a") as work:
            assert (await work.placement()).nodes == ["a"]

    Attributes:
        nodes: The names of the live nodes, oldest first. A node that has died stays until its lease expires.
        owners: The name of each key's owner. A key is missing while it has none.
    """

    nodes: list[str]
    owners: dict[str, str]


class _Rows(NamedTuple):
    """The rows of one block at ``revision``. A node's ID is that of its lease; the oldest node is first."""

    revision: int
    names: dict[int, str]
    listed_keys: dict[int, list[str]]
    claims: dict[str, KeyValue[bytes]]


class _Layout:
    """Names and reads the rows of the block ``name``."""

    def __init__(self, client: RpcClient, name: str) -> None:
        self._client = client
        prefix = encode(f"tercet/spread/{quote(name, safe='')}/")
        self.span = prefix_span(prefix)
        self.nodes = prefix + b"nodes/"
        self.owners = prefix + b"owners/"

    async def read(self) -> _Rows:
        """Return the rows, from a linearizable read. Skip listings that another program has damaged."""
        start, end = self.span
        result = await self._client.get(start, range_end=end)
        rows = _Rows(result.header.revision, {}, {}, {})
        for row in sorted(result.kvs, key=lambda row: row.create_revision):
            if row.key.startswith(self.owners):
                rows.claims[decode(row.key.removeprefix(self.owners))] = row
            elif is_contender(self.nodes, row):
                with suppress(ValueError, TypeError, KeyError, RecursionError):
                    listing = json.loads(row.value)
                    name = str(listing["node"])
                    rows.listed_keys[row.lease] = list(dict.fromkeys(map(str, listing["keys"])))
                    rows.names[row.lease] = name
        return rows


class Spread:
    """The handle of a ``Client.spread`` block.

    Example::

        async with db.spread("reports", ["daily"], lambda key, held: trio.sleep_forever()) as work:
            async for placement in work.changes():
                if placement.owners.get("daily") == work.node:
                    break

    Attributes:
        node: The name of this node.
    """

    def __init__(self, client: RpcClient, layout: _Layout, node: str) -> None:
        self._client = client
        self._layout = layout
        self.node = node

    async def placement(self) -> Placement:
        """Return the live nodes and the owners, from a linearizable read."""
        placement, _revision = await self._load()
        return placement

    def changes(self) -> Observer[Placement]:
        """Return an async iterator of ``placement()``, now and after changes. It waits out outages."""
        return Observer(self._client, self._layout.span, self._load, wait=True)

    async def _load(self) -> tuple[Placement, int]:
        rows = await self._layout.read()
        owners = {key: decode(row.value) for key, row in sorted(rows.claims.items()) if row.lease}
        return Placement(list(rows.names.values()), owners), rows.revision


class Claim(LockHandle):
    """One acquisition of a key. It is ``lost`` once its task is cancelled, so that threads stop too."""

    def __init__(self, key: bytes, revision: int, lease: Lease) -> None:
        super().__init__(key, revision, lease)
        self.cancel_scope = trio.CancelScope()
        self.has_task_ended = False
        self.is_deleted = False
        self._is_cancelled = False  # ``cancel_scope.cancel_called`` raises outside Trio's thread

    @property
    def lost(self) -> bool:
        return self._is_cancelled or self.lease.lost

    def cancel(self) -> None:
        """Cancel the task, and start it no more."""
        self._is_cancelled = True
        self.cancel_scope.cancel()

    def exclusive_seconds(self) -> float:
        """Return the seconds for which no successor can start, unless this node releases the key."""
        return 0.0 if self.is_deleted else self.lease.remaining


class Participant:
    """This node's part of a block; see ``Client.spread`` for the arguments and their errors."""

    def __init__(
        self,
        client: RpcClient,
        name: str,
        keys: Iterable[str],
        task: Callable[[str, LockHandle], Awaitable[object]],
        ttl: int,
        node: str,
    ) -> None:
        check_ttl(ttl)
        _check_text("the name", name)
        _check_text("the node's name", node)
        self._listing = _encode_listing(node, keys)
        self._client = client
        self._clock = client.world.clock
        self._name = name
        self._task = task
        self._ttl = ttl
        self._node = node
        self._layout = _Layout(client, name)
        self._claims: dict[str, Claim] = {}  # of the current lease
        self._lease_id = 0  # the latest one; 0: none
        self._batch_size = BATCH_SIZE
        self._has_joined = False
        self._limiter = WarningLimiter(self._clock.monotonic, self._log_summary)
        self._task_error: TypeError | None = None  # set if the task is not async; ends the block
        self._first_attempt_ended = trio.Event()
        self._must_read = trio.Event()
        self._leaving = trio.Event()

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Spread]:
        """Run this node's tasks during the body. Then cancel them, wait for them, and revoke the lease."""
        async with in_background(self._stay_joined):
            try:
                await self._first_attempt_ended.wait()
                yield Spread(self._client, self._layout, self._node)
            finally:
                self._leaving.set()
                self._limiter.end_all_intervals()

    async def _stay_joined(self) -> None:
        """Join, and join again after each loss. Raise only the errors that ``Client.spread`` lists."""
        while True:
            try:
                await self._join()
            except ClusterMismatch:
                raise
            except TercetError as error:
                # Any other error, such as a full quota, would stop an embedded member at every start.
                if not self._has_joined and _is_misconfigured(error):
                    raise
                self._report_outage(error)
            self._first_attempt_ended.set()
            await self._clock.sleep(PAUSE_SECONDS)

    async def _join(self) -> None:
        """Take part with a new lease, until that is lost or the body has ended."""
        if self._lease_id:
            # A new leader extends all leases, so the lost one could keep its keys idle for another TTL.
            with suppress(RpcRejected):
                await self._client.lease_revoke(self._lease_id)
        with trio.CancelScope() as renewals:
            async with open_lease(self._client, self._ttl) as lease:
                self._lease_id = lease.id
                listing = Put(contender_key(self._layout.nodes, lease.id), self._listing, lease.id)
                # The server also checks the permissions for the branch that it does not run. A node that is
                # listed, but cannot read or claim, would leave its share of the keys without tasks.
                never_run = (Get(*self._layout.span), Put(self._layout.owners, b""))
                with first_write(lease):
                    await self._client.txn((), [listing], never_run, idempotent=True)
                self._has_joined = True
                self._first_attempt_ended.set()
                # The cleanup of a task may outlast the TTL, and its successor must still wait for it.
                renewals.shield = True
                async with in_background(partial(self._run_tasks, lease)):
                    await self._leaving.wait()
                    self._cancel_tasks()
                renewals.shield = False

    async def _run_tasks(self, lease: Lease) -> None:
        """Follow the assignment. If this node must join again, end all tasks and raise ``LeaseLost``."""
        self._claims = {}
        async with trio.open_nursery() as tasks:
            try:
                await self._follow_assignment(lease, tasks)
            finally:
                self._cancel_tasks()
        if self._task_error is not None:
            raise self._task_error
        raise LeaseLost(f"the node has lost its lease {lease.id:x}, its listing or its permissions")

    def _cancel_tasks(self) -> None:
        for claim in self._claims.values():
            claim.cancel()

    async def _follow_assignment(self, lease: Lease, tasks: trio.Nursery) -> None:
        """Read the rows, act on them, and wait for a change, while this node is listed and has access."""
        while self._task_error is None:
            self._must_read = trio.Event()
            try:
                connection = await self._client.connection()
                rows = await self._layout.read()
                self._cancel_deleted(rows)
                if lease.id not in rows.names:
                    return
                await self._adjust(rows, lease, tasks)
                self._limiter.end_due_intervals()
                await self._wait_for_change(rows.revision, connection)
            except TercetError as error:
                if error == TOO_MANY_OPERATIONS and self._batch_size > 1:
                    self._batch_size //= 2
                    continue
                if _is_misconfigured(error):
                    return
                # The tasks continue: only the lease decides how long this node may keep its keys.
                if not is_transient(error):
                    self._report_outage(error)
                await self._clock.sleep(PAUSE_SECONDS)

    def _cancel_deleted(self, rows: _Rows) -> None:
        """Cancel the tasks whose claims are gone, and forget those that have ended."""
        for key, claim in list(self._claims.items()):
            if key not in rows.claims or not owned_key(claim).matches(rows.claims[key]):
                claim.is_deleted = True
                claim.cancel()
                if claim.has_task_ended:
                    del self._claims[key]

    async def _adjust(self, rows: _Rows, lease: Lease, tasks: trio.Nursery) -> None:
        """Start, cancel, release and claim what the assignment requires of this node."""

        def start(key: str, token: int) -> None:
            self._claims[key] = Claim(self._layout.owners + encode(key), token, lease)
            tasks.start_soon(self._supervise, key, self._claims[key], name=f"{self._name}: {key}")

        assignment = assign(rows.listed_keys, {key: row.lease for key, row in rows.claims.items()})
        releases = []
        for key, row in rows.claims.items():
            if row.lease == lease.id:
                if key not in self._claims:  # the response to the claim was lost
                    start(key, row.create_revision)
                # A cancelled claim is released even if the key is assigned to this node again, because an
                # earlier release with an unknown outcome could delete it while a new task runs.
                if self._claims[key].has_task_ended:
                    releases.append(row)
                elif assignment.get(key) != lease.id:
                    self._claims[key].cancel()
            elif not row.lease:  # it was overwritten, and would never expire
                releases.append(row)
        for offset in range(0, len(releases), self._batch_size):
            await self._release(releases[offset : offset + self._batch_size])

        taken = rows.claims.keys() | self._claims.keys()
        free = [key for key, node in assignment.items() if node == lease.id and key not in taken]
        for offset in range(0, len(free), self._batch_size):
            batch = free[offset : offset + self._batch_size]
            if token := await self._claim(batch, lease):
                for key in batch:
                    start(key, token)

    async def _release(self, rows: list[KeyValue[bytes]]) -> None:
        """Delete all ``rows``, or none if one has changed."""
        are_unchanged = [Compare.mod_revision(row.key, "=", row.mod_revision) for row in rows]
        await self._client.txn(are_unchanged, [Delete(row.key) for row in rows])

    async def _claim(self, keys: list[str], lease: Lease) -> int | None:
        """Claim all ``keys`` and return their fencing token, or None if one has an owner."""
        puts = [Put(self._layout.owners + encode(key), encode(self._node), lease.id) for key in keys]
        result = await self._client.txn([Compare.create_revision(put.key, "=", 0) for put in puts], puts)
        return result.header.revision if result.succeeded else None

    async def _wait_for_change(self, revision: int, connection: GrpcChannel) -> None:
        """Wait until a row may have changed since the read on ``connection``, or a task has ended."""

        async def watch_rows() -> None:
            start, end = self._layout.span
            watch = self._client.watch(start, range_end=end, start_revision=revision + 1, resume=False)
            with self._clock.timeout(RECHECK_SECONDS):
                async with watch:
                    await watch.receive()
            self._must_read.set()

        async with in_background(watch_rows):
            # The watch on a partitioned member is silent, but the renewals retire its connection.
            while connection.usable and not self._must_read.is_set():
                with self._clock.timeout(self._ttl / 3):
                    await self._must_read.wait()

    async def _supervise(self, key: str, claim: Claim) -> None:
        """Run the task of a key, again and again, until the claim is cancelled."""
        pause = PAUSE_SECONDS
        with claim.cancel_scope:
            while not claim.lost:  # after a pause of the process, the cancellation may still be on its way
                started_at = self._clock.monotonic()
                await self._run_task(key, claim)
                if self._clock.monotonic() - started_at >= BACKOFF_SECONDS_MAX:
                    pause = PAUSE_SECONDS
                await self._clock.sleep(pause)
                pause = min(2 * pause, BACKOFF_SECONDS_MAX)
        claim.has_task_ended = True
        self._must_read.set()

    async def _run_task(self, key: str, claim: Claim) -> None:
        """Run the task once, and report its end unless the loss of the claim explains it."""
        source = f"the task of {key!r} in spread {self._name!r}"
        try:
            await self._task(key, claim)
        except* TaskNotAsync as group:
            # A plain TypeError, so that an enclosing block does not blame its own task.
            self._task_error = TypeError(str(only_leaf(group)))
            self._cancel_tasks()
        except* Exception as group:  # a cancellation in the same group passes
            error = only_leaf(group)
            if not is_client_error(error) or group.subgroup(StateMachineError):
                if self._limiter.try_admit("error", "a task has failed", {"key": key, "error": type(error)}):
                    LOGGER.get().error("%s has failed", source, exc_info=error)
                self._client.world.report_bug(source, error)
            elif not claim.lost:
                self._warn("{task} starts again after {error}", task=source, error=repr(error))
        else:
            if not claim.lost:
                self._warn("{task} has returned, and starts again", task=source)

    def _report_outage(self, error: TercetError) -> None:
        if not self._leaving.is_set():
            self._warn(
                "spread {name!r} on {node} tries again: {error}",
                name=self._name,
                node=self._node,
                error=str(error),
            )

    def _warn(self, template: str, **fields: str) -> None:
        if self._limiter.try_admit("warn", template, fields):
            LOGGER.get().warning("%s", template.format_map(fields))

    def _log_summary(self, _level: str, message: str, fields: dict[str, object]) -> None:
        LOGGER.get().warning("spread %r on %s %s: %s", self._name, self._node, message, fields)


def _is_misconfigured(error: TercetError) -> bool:
    return isinstance(error, RpcRejected) and error.code in _MISCONFIGURED


def _encode_listing(node: str, keys: Iterable[str]) -> bytes:
    """Return the value of a node's listing. Raise ``TypeError`` or ``ValueError`` for invalid keys."""
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise TypeError(f"keys must be a list of strings, got {keys!r}")
    keys = list(islice(keys, KEYS_MAX + 1))
    for key in keys:
        _check_text("a key", key)
    for key, count in Counter(keys).items():
        if count > 1:
            raise ValueError(f"duplicate key {key!r}: list each key once")
    listing = json.dumps({"node": node, "keys": sorted(keys)}).encode()
    if len(keys) > KEYS_MAX or len(listing) > LISTING_BYTES_MAX:
        raise ValueError(
            f"more than {KEYS_MAX} keys, or 1 MiB of them: let each key name a shard of the work"
        )
    return listing


def _check_text(what: str, text: object) -> None:
    if not isinstance(text, str):
        raise TypeError(f"{what} must be a string, got {text!r}; convert it with str()")
    if not 1 <= len(text.encode()) <= KEY_BYTES_MAX:
        raise ValueError(f"{what} must have 1 to {KEY_BYTES_MAX} bytes, got {text[:KEY_BYTES_MAX]!r}")
