"""The workload ``client-api``: the public client's keys, ranges, pages and transactions.

A model predicts every result. The proxy loses responses and refuses streams, so that each step also checks
that the client retries exactly what is safe to retry, and that it classifies its errors correctly.
"""

from __future__ import annotations

import operator
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from tercet.core import rpc_errors
from tercet.core.errors import Rejected, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.net.client.conflict import Conflict
from tercet.net.client.rpc.values import Compare
from tercet.net.client.txn_builder import Key, Prefix, TxnOp
from tercet.net.client.values import Listing
from tercet.sim.objects import ObjectId

from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, EndpointFault
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient
from .model import NAMES, Change, Keys, Rows, applied, as_type_of, listed
from .session import READS, WRITES, abandon, open_session
from .transactions import check_transaction

__all__ = ["run_client_api"]

_STEPS: Final = (8, 18)
_RELATIONS: Final = (operator.eq, operator.ne, operator.lt, operator.gt)
#: A read at an old revision finds it compacted, or, if serializable, a member that has not reached it.
_NO_SUCH_REVISION: Final = (rpc_errors.COMPACTED, rpc_errors.FUTURE_REVISION)
#: The faults for the retries of an idempotent write whose first response was lost.
_AT_RETRY: Final = ((), (CallFault.REJECT,), (CallFault.REFUSE, CallFault.REJECT), (CallFault.REFUSE,) * 40)
_CONCURRENT_WRITES: Final = 5
_CONCURRENT_FAULTS: Final = (*BEFORE_REQUEST, CallFault.DRAIN, CallFault.CLOSE, *[CallFault.FAIL] * 12)
_FAILOVER_CALLS: Final = 3  # a client may be paused during one call, and must not be during all


class _TxnStep(NamedTuple):
    """An operation of a txn, and what the model expects of it."""

    operation: TxnOp
    change: Change | None  # None for a read
    result_on: Callable[[Rows], object]  # returns its result, given the keys before it


@feature_workload(
    "client-api",
    checks="client API semantics",
    pause_ms=300,
    weight=3,
    knobs={"core.mvcc.incremental.PAGE_KEYS": (1, 3)},
    summary=(
        "The Python client's keys, pages and transactions, and its retries, errors and failover when a proxy "
        "loses responses."
    ),
    explanation=(
        "The client must apply a write at most once, raise Rejected only if it had no effect, and keep "
        "transactions serializable."
    ),
)
async def run_client_api(feature: FeatureClient) -> None:
    """Create keys under a new prefix, and take a random selection of steps on them."""
    async with open_session(feature) as session:
        keys = Keys(session)
        iteration = _Iteration(keys)
        transaction = partial(check_transaction, keys)
        steps: list[Callable[[], Awaitable[None]]] = [
            iteration.put,
            *[iteration.write_concurrently] * 2,
            iteration.put_if,
            iteration.delete,
            *[iteration.txn] * 2,
            *[iteration.write_idempotently] * 2,
            iteration.get,
            *[iteration.range] * 2,
            *[iteration.pages] * 2,
            *[transaction] * 4,
            iteration.describe_cluster,
            iteration.fail_over,
        ]
        await iteration.fill()
        for step in feature.rng.sample(steps, feature.rng.randrange(*_STEPS)):
            await step()
        feature.deferred_check = partial(keys.verify, "an iteration")


class _Iteration:
    """The steps of an iteration. Each one leaves the model up to date."""

    def __init__(self, keys: Keys) -> None:
        self.keys = keys  # the model
        self.session = keys.session  # makes the calls
        self.db = keys.session.db  # the client under test
        self.feature = keys.feature  # checks the results
        self.rng = keys.rng  # draws the arguments

    async def fill(self) -> None:
        """Put most keys."""
        names = self.rng.sample(NAMES, len(NAMES) * 2 // 3)
        await self.keys.write_as_witness(
            *(Change(self.keys.prefix + name, self.keys.value()) for name in names)
        )

    # -- writes -----------------------------------------------------------------------------------

    async def put(self) -> None:
        """Put a key."""
        key = self.keys.key()
        value = self.keys.value()
        call = partial(self.db.put, self.keys.argument(key), self.keys.argument(value))
        revision = await self.keys.write("put", call, [Change(key, value)])
        if revision is not None:
            self.keys.commit([Change(key, value)], revision)
            await self.keys.verify("put")

    async def put_if(self) -> None:
        """Put a key if it has a revision. The client must ignore ``idempotent``."""
        key = self.keys.key()
        value = self.keys.value()
        row = self.keys.rows.get(key)
        mod_revision = row.mod_revision if row else 0
        create_revision = row.create_revision if row else 0
        required_revision = self.rng.choice(
            (mod_revision, mod_revision, mod_revision, 0, mod_revision + 1, create_revision)
        )
        call = partial(
            self.db.put, key, value, if_revision=required_revision, idempotent=self.rng.random() < 0.7
        )
        if required_revision != mod_revision:
            outcome = await self.session.attempt("put-if", call)
            if isinstance(outcome, TercetError) and not isinstance(outcome, Conflict):
                abandon("put-if", outcome)
            text = f"a put if {key!r} is at {required_revision} succeeded at revision {mod_revision}"
            self.feature.check(isinstance(outcome, Conflict), text, objects=[ObjectId.key(key)])
            return
        revision = await self.keys.write("put-if", call, [Change(key, value)])
        if revision is not None:
            self.keys.commit([Change(key, value)], revision)

    async def delete(self) -> None:
        """Delete a key or a prefix."""
        if self.rng.random() < 0.5:
            change = Change(self.keys.some_prefix(), is_prefix=True)
            call = partial(self.db.delete, prefix=self.keys.argument(change.key))
        else:
            change = Change(self.keys.key())
            call = partial(self.db.delete, self.keys.argument(change.key))
        count_before = len(self.keys.rows)
        deleted = await self.keys.write("delete", call, [change])
        if deleted is not None:
            await self.keys.verify("delete", [change])
            self.feature.check_equal(f"the count of {change}", deleted, count_before - len(self.keys.rows))
        if len(self.keys.rows) < 2:
            await self.fill()

    async def write_concurrently(self) -> None:
        """Create several keys concurrently on one connection, with a fault for each call."""
        prefix = f"{self.feature.name()}/".encode()
        outcomes: dict[bytes, object] = {}

        async def create(key: bytes) -> None:
            calls: tuple[Callable[[], Awaitable[object]], ...] = (
                partial(self.db.put, key, b""),
                partial(self.db.put, key, b"", if_revision=0, idempotent=True),
                partial(self.db.txn, then=[Key(key).put(b"")]),
            )
            outcomes[key] = await self.session.attempt("create", self.rng.choice(calls))

        faults = self.rng.choices(_CONCURRENT_FAULTS, k=_CONCURRENT_WRITES)
        with self.session.proxy.failing_calls(WRITES, faults):
            keys = [prefix + b"%d" % number for number in range(_CONCURRENT_WRITES)]
            await self.feature.concurrently(*(partial(create, key) for key in keys))
        read = partial(self.feature.client.get, prefix, range_end=prefix + b":")  # ":" follows the digits
        versions = {row.key: row.version for row in (await self.feature.expect_ok("witness", read)).kvs}
        for key, outcome in outcomes.items():
            version = versions.get(key, 0)
            if isinstance(outcome, Rejected):
                self.session.check_definite(
                    f"the creation of {key!r}", outcome, has_effect=version > 0, keys=ObjectId.key(key)
                )
            # An unknown outcome allows a missing key, but no outcome allows a repeated write.
            elif version or not isinstance(outcome, TercetError):
                self.feature.check_equal(
                    f"the version of {key!r} after one write", version, 1, objects=[ObjectId.key(key)]
                )

    async def write_idempotently(self) -> None:
        """Lose the response of a write that the client retries. A failed retry does not make it definite."""
        key = self.feature.name().encode()  # an earlier attempt may be applied at any time, so use it once
        is_put = self.rng.random() < 0.6
        if is_put:
            call = partial(self.db.put, key, b"1", idempotent=True)
        else:
            await self.feature.expect_ok("witness", partial(self.feature.client.put, key, b"1"))
            call = partial(self.db.delete, key, idempotent=True)
        first_fault = self.rng.choice((*AFTER_REQUEST, CallFault.CLOSE, CallFault.OUTAGE))
        with self.session.proxy.failing_calls(WRITES, (first_fault, *self.rng.choice(_AT_RETRY))):
            outcome = await self.session.attempt("idempotent", call, is_idempotent=True)
        exists = await self.session.stored(key) is not None
        has_effect = exists if is_put else not exists
        if isinstance(outcome, Rejected):
            self.session.check_definite("an idempotent write", outcome, has_effect, ObjectId.key(key))
            abandon("an idempotent write", outcome)
        if not isinstance(outcome, TercetError):
            self.feature.check(
                has_effect,
                f"an idempotent write of {key!r} succeeded without an effect",
                objects=[ObjectId.key(key)],
            )

    # -- if/then/else transactions ----------------------------------------------------------------

    async def txn(self) -> None:
        """Run a txn with random conditions and operations."""
        drawn = [self._condition() for _ in range(self.rng.choice((0, 12, 12, 12)))]
        conditions = [condition for condition, is_true in drawn if is_true]
        # With at most one false condition, each of them can decide the branch.
        false_conditions = [condition for condition, is_true in drawn if not is_true]
        false_conditions = false_conditions[: self.rng.randrange(2)]
        conditions += false_conditions
        holds = not false_conditions
        then = self._branch()
        otherwise = self._branch()
        taken = then if holds else otherwise
        changes = [step.change for step in taken if step.change is not None]
        call = partial(
            self.db.txn,
            when=conditions,
            then=[step.operation for step in then],
            otherwise=[step.operation for step in otherwise],
        )
        outcome = await self.keys.write("txn", call, changes)
        if outcome is None:
            return
        self.feature.check_equal(
            f"whether {conditions} hold", (bool(outcome), outcome.succeeded), (holds, holds)
        )
        expected = []
        rows = self.keys.rows
        for step in taken:
            expected.append(step.result_on(rows))
            if step.change is not None:
                rows = applied(rows, [step.change], outcome.revision)
        results = [list(result) if isinstance(result, Listing) else result for result in outcome.results]
        self.feature.check_equal("the results of a txn", results, expected)
        self.keys.commit(changes, outcome.revision)

    def _condition(self) -> tuple[Compare, bool]:
        """Return a random condition, and whether it holds."""
        name = self.keys.key()
        key = Key(self.keys.argument(name))
        row = self.keys.rows.get(name)
        relation = self.rng.choice(_RELATIONS)
        field = self.rng.choice(("value", "version", "create_revision", "mod_revision", "exists", "empty"))
        if field == "exists":
            return self.rng.choice(((key.exists, row is not None), (key.missing, row is None)))
        if field == "empty":
            prefix = self.keys.some_prefix()
            return Prefix(self.keys.argument(prefix)).empty, not listed(self.keys.rows, prefix, b"")
        if field == "value":
            value = self.rng.choice((row.value if row else b"", b"3"))
            return relation(key.value, self.keys.argument(value)), bool(row and relation(row.value, value))
        actual = getattr(row, field, 0)
        bound = actual + self.rng.choice((-1, 0, 0, 1))
        return relation(getattr(key, field), bound), relation(actual, bound)

    def _branch(self) -> list[_TxnStep]:
        """Return 2 to 4 of a put, a deletion, a read of the put's key and a range, in a random order."""
        keys = self.keys
        written = keys.key()
        deleted = keys.some_prefix()
        prefix = keys.some_prefix()
        sample = keys.argument(b"")  # chooses between str and bytes
        value = keys.value()

        def deleted_count(change: Change, rows: Rows) -> int:
            return len(rows) - len(applied(rows, [change], 0))

        def entry(rows: Rows) -> object:
            return next(iter(listed(rows, written, sample, exact=True)), None)

        # etcd rejects a branch that deletes a key that it puts.
        deletion = Change(deleted, is_prefix=True)
        delete = Prefix(deleted).delete()
        if written.startswith(deleted) or self.rng.random() < 0.5:
            other_keys = [keys.prefix + name for name in NAMES if keys.prefix + name != written]
            deletion = Change(self.rng.choice(other_keys))
            delete = Key(deletion.key).delete()
        steps = [
            _TxnStep(Key(written).put(keys.argument(value)), Change(written, value), lambda _: None),
            _TxnStep(delete, deletion, partial(deleted_count, deletion)),
            _TxnStep(Key(as_type_of(sample, written)).get(), None, entry),
            _TxnStep(
                Prefix(as_type_of(sample, prefix)).range(), None, lambda rows: listed(rows, prefix, sample)
            ),
        ]
        return self.rng.sample(steps, self.rng.randint(2, len(steps)))

    # -- reads ------------------------------------------------------------------------------------

    async def get(self) -> None:
        """Read a key that another client has just written, possibly on another member."""
        key = self.keys.key()
        await self.keys.write_as_witness(Change(key, self.rng.choice((None, b"", self.keys.value()))))
        argument = self.keys.argument(key)
        expected = next(iter(listed(self.keys.rows, key, argument, exact=True)), None)
        value = await self.session.read("get", partial(self.db.get, argument))
        self.feature.check_equal(
            f"the value of {key!r}",
            value,
            None if expected is None else expected.value,
            objects=[ObjectId.key(key)],
        )
        entry = await self.session.read("entry", partial(self.db.entry, argument))
        self.feature.check_equal(f"the entry of {key!r}", entry, expected, objects=[ObjectId.key(key)])

    def _some_revision(self) -> tuple[int, Rows]:
        """Return the ``revision`` argument of a read, and the keys that the read must see."""
        if self.rng.random() < 0.6:
            return 0, self.keys.rows
        return self.rng.choice(list(self.keys.history.items()))

    async def range(self) -> None:
        """Read a part of a prefix."""
        prefix = self.keys.some_prefix()
        argument = self.keys.argument(prefix)
        revision, rows = self._some_revision()
        limit = self.rng.choice((0, 0, 1, 2, 3))
        after = self.rng.choice((None, self.keys.key(), self.keys.prefix))
        call = partial(
            self.db.range,
            prefix=argument,
            limit=limit,
            revision=revision,
            after=None if after is None else as_type_of(argument, after),
            serializable=revision > 0 and self.rng.random() < 0.3,
        )
        with suppress(RpcError):  # only the accepted errors
            accepted = _NO_SUCH_REVISION if revision else ()
            fault = None if limit else CallFault.TRUNCATE  # without a limit, the response is a stream
            listing = await self.session.read("range", call, accepted=accepted, fault=fault)
            later_rows = {key: row for key, row in rows.items() if key > (after or b"")}
            expected = listed(later_rows, prefix, argument)
            self._check_listing(f"the range {call.keywords}", listing, expected, limit)
            if revision:
                self.feature.check_equal("the revision of a range", listing.revision, revision)

    def _check_listing(self, what: str, listing: Listing[Any], remaining: list[Any], limit: int) -> None:
        """Check that a listing has the first ``limit`` of the remaining keys, or all of them for 0."""
        expected = remaining[:limit] if limit else remaining
        self.feature.check_equal(what, (list(listing), listing.more), (expected, expected != remaining))
        self.feature.check_equal(
            f"{what} as a dict", listing.as_dict(), {row.key: row.value for row in expected}
        )

    async def pages(self) -> None:
        """Read a prefix in pages, while its keys change and some reads fail."""
        prefix = self.keys.prefix + self.rng.choice((b"", b"", b"a"))
        argument = self.keys.argument(prefix)
        revision, rows = self._some_revision()
        size = self.rng.choice((1, 2, 2, 3))
        remaining = listed(rows, prefix, argument)
        pages = aiter(self.db.pages(prefix=argument, size=size, revision=revision))
        next_page = partial(anext, pages, None)
        # A compaction of the revision ends the step. ``Session.read`` raises no other ``RpcError``.
        with suppress(RpcError):
            while True:
                page = await self.session.read("page", next_page, accepted=[rpc_errors.COMPACTED])
                if page is None:
                    raise Anomaly(f"the pages of {prefix!r} end before {remaining[:1]}")
                self._check_listing(f"a page of {prefix!r}", page, remaining, size)
                # Without a requested revision, the first page fixes it for the later ones.
                revision = revision or page.revision
                self.feature.check_equal("the revision of a page", page.revision, revision)
                del remaining[:size]
                if not remaining:
                    self.feature.check_equal("the page after the last one", await next_page(), None)
                    return
                await self._disturb_pages(next_page)

    async def _disturb_pages(self, next_page: Callable[[], Awaitable[object]]) -> None:
        """Sometimes change the last key, or make a read fail. Neither may affect the later pages."""
        roll = self.rng.random()
        if roll < 0.5:
            last = max(self.keys.rows, default=self.keys.key())
            await self.keys.write_as_witness(Change(last, self.rng.choice((None, self.keys.value()))))
        elif roll < 0.7 and self.session.proxy.calls:  # no calls are counted with TLS
            # Enough rejections for every retry, such as the one after a new token.
            with self.session.proxy.failing_calls(READS, [CallFault.REJECT] * 100):
                outcome = await self.session.attempt("page", next_page)
            self.feature.check(isinstance(outcome, TercetError), f"a rejected read returned {outcome!r}")

    # -- the cluster ------------------------------------------------------------------------------

    async def describe_cluster(self) -> None:
        """Check that the members and the status describe the witness's cluster."""
        header = (await self.feature.expect_ok("witness", partial(self.feature.client.get, b"g"))).header
        members = await self.session.read("members", self.db.members)
        ids = [member.id for member in members]
        self.feature.check_equal("the IDs of the members", ids, sorted(set(ids)))
        has_voter = any(member.peer_urls and not member.is_learner for member in members)
        self.feature.check(has_voter, f"the members include no voter: {members}")
        status = await self.session.read("status", self.db.status)
        self.feature.check_equal("the cluster ID in the status", status.header.cluster_id, header.cluster_id)

    async def fail_over(self) -> None:
        """Let the client's endpoint fail. After one call has failed there, it must dial another one."""
        proxy = self.session.proxy
        if len(self.session.rpc.endpoints) == 1:
            return
        endpoint = proxy.current_endpoint
        earlier_dials = len(proxy.dialed)
        fault = self.rng.choice(list(EndpointFault))
        with proxy.failing_endpoint(fault, endpoint):
            for _ in range(_FAILOVER_CALLS):
                await self.session.attempt("get", partial(self.db.get, self.keys.key()), is_idempotent=True)
                tried = {proxy.current_endpoint, *proxy.dialed[earlier_dials:]}
                if tried != {endpoint}:
                    return
        text = f"the client tried only {endpoint} in {_FAILOVER_CALLS} calls, although that was {fault.name}"
        self.feature.check(not proxy.calls, text, violates="progress")  # no calls are counted with TLS
