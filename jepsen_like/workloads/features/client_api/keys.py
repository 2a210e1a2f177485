"""The workload ``client-api``: the public client's keys, ranges, pages and txns.

A model predicts every result. The proxy loses responses and refuses streams, so that each step also checks
that the client retries exactly what is safe to retry, and that it classifies its errors correctly.
"""

from __future__ import annotations

import operator
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from tercet.core import rpc_errors
from tercet.core.errors import Rejected, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.keys.txn_builder import Key, Prefix, TxnOp
from tercet.net.client.keys.values import Listing
from tercet.net.client.rpc.values import Compare
from tercet.sim.common.objects import ObjectId

from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, EndpointFault
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient
from .model import NAMES, Change, Keys, Rows, as_type_of, expected_entry, expected_listing, rows_after
from .session import READS, WRITES, abandon_iteration, open_session

_STEPS: Final = 12  # of an iteration
_LATEST_REVISION: Final = 0  # as the ``revision`` argument of a read
_NO_LIMIT: Final = 0  # as its ``limit`` argument
_RELATIONS: Final = (operator.eq, operator.ne, operator.lt, operator.gt)
#: A read at an old revision finds it compacted, or, if serializable, a member that has not reached it.
_NO_SUCH_REVISION: Final = (rpc_errors.COMPACTED, rpc_errors.FUTURE_REVISION)
#: The faults for the retries of an idempotent write whose first response was lost.
_FAULTS_FOR_RETRIES: Final = (
    (),
    (CallFault.REJECT,),
    (CallFault.REFUSE, CallFault.REJECT),
    (CallFault.REFUSE,) * 40,
)
_CONCURRENT_WRITES: Final = 5
_CONCURRENT_FAULTS: Final = (*BEFORE_REQUEST, CallFault.DRAIN, CallFault.CLOSE, *[CallFault.FAIL] * 12)
#: A fault may pause the client during one call, so it gets several calls in which to try another endpoint.
_FAILOVER_CALLS: Final = 3


class _Condition(NamedTuple):
    """A condition of a txn, and whether it holds in the model."""

    compare: Compare
    holds: bool


class _TxnStep(NamedTuple):
    """An operation of a txn, and what the model expects of it."""

    operation: TxnOp
    change: Change | None  # None for a read
    expected_result: Callable[[Rows], object]  # returns its result, given the keys before it


@feature_workload(
    "client-api",
    checks="client API semantics",
    pause_ms=300,
    weight=2,
    knobs={"range.page_keys": (1, 3)},
    summary=(
        "The Python client's keys, pages and txns, and its retries, errors and failover when a proxy "
        "loses responses."
    ),
    explanation="The client must apply a write at most once, and raise Rejected only if it had no effect.",
)
async def run_client_api(feature: FeatureClient) -> None:
    """Create keys under a new prefix, and take the next steps on them."""
    async with open_session(feature) as session:
        keys = Keys(session)
        iteration = _Iteration(keys)
        # A step that is listed several times has that many turns.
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
            iteration.describe_cluster,
            iteration.fail_over,
        ]
        await keys.put_most()
        for _ in range(_STEPS):
            await feature.in_turn("steps", steps)()
        feature.deferred_check = partial(keys.verify, "an iteration")


class _Iteration:
    """The steps of an iteration. Each one leaves the model up to date.

    A step calls the client under test, and compares the result with the model in ``keys``. The witness is a
    second client, which bypasses the proxy and its faults.
    """

    def __init__(self, keys: Keys) -> None:
        self.keys = keys  # the model
        self.session = keys.session  # makes the calls
        self.db = keys.session.db  # the client under test
        self.feature = keys.feature  # checks the results
        self.rng = keys.rng  # draws the arguments

    # -- writes -----------------------------------------------------------------------------------

    async def put(self) -> None:
        """Put a key."""
        key = self.keys.random_key()
        value = self.keys.new_value()
        call = partial(self.db.put, self.keys.as_str_or_bytes(key), self.keys.as_str_or_bytes(value))
        revision = await self.keys.write_with_faults("put", call, [Change(key, value)])
        if revision is not None:
            self.keys.apply_to_model([Change(key, value)], revision)
            await self.keys.verify("put")

    async def put_if(self) -> None:
        """Put a key with ``if_revision``, which must succeed only if that is the key's ``mod_revision``.

        The client must not retry such a put after a lost response, even if the caller passes ``idempotent``.
        """
        key = self.keys.random_key()
        value = self.keys.new_value()
        row = self.keys.rows.get(key)
        mod_revision = row.mod_revision if row else 0  # a missing key has the revision 0
        create_revision = row.create_revision if row else 0
        likely_wrong_revisions = (0, mod_revision + 1, create_revision)
        if_revision = self.rng.choice((mod_revision, mod_revision, mod_revision, *likely_wrong_revisions))
        call = partial(self.db.put, key, value, if_revision=if_revision, idempotent=self.rng.random() < 0.7)
        if if_revision == mod_revision:
            revision = await self.keys.write_with_faults("put-if", call, [Change(key, value)])
            if revision is not None:
                self.keys.apply_to_model([Change(key, value)], revision)
        else:
            outcome = await self.session.attempt("put-if", call)
            is_conflict = isinstance(outcome, Conflict)
            if isinstance(outcome, TercetError) and not is_conflict:
                abandon_iteration("put-if", outcome)
            text = f"a put if {key!r} is at {if_revision} succeeded at revision {mod_revision}"
            self.feature.check(is_conflict, text, objects=[ObjectId.key(key)])

    async def delete(self) -> None:
        """Delete a key or a prefix, and check the returned count. Put new keys if hardly any are left."""
        if self.rng.random() < 0.5:
            change = Change(self.keys.random_prefix(), is_prefix=True)
            call = partial(self.db.delete, prefix=self.keys.as_str_or_bytes(change.key))
        else:
            change = Change(self.keys.random_key())
            call = partial(self.db.delete, self.keys.as_str_or_bytes(change.key))
        count_before = len(self.keys.rows)
        returned_count = await self.keys.write_with_faults("delete", call, [change])
        if returned_count is not None:
            await self.keys.verify("delete", [change])  # also updates the model
            deleted_count = count_before - len(self.keys.rows)
            self.feature.check_equal(f"the count of {change}", returned_count, deleted_count)
        if len(self.keys.rows) < 2:
            await self.keys.put_most()

    async def write_concurrently(self) -> None:
        """Create several keys concurrently on one connection, with a fault for each call.

        A fault for one call, such as a closed connection, can hit the others. None may be applied twice.
        """
        prefix = f"{self.feature.name()}/".encode()
        new_keys = [prefix + b"%d" % number for number in range(_CONCURRENT_WRITES)]
        outcomes: dict[bytes, object] = {}

        async def create(key: bytes) -> None:
            outcomes[key] = await self.session.attempt("create", self._random_call_that_creates(key))

        faults = self.rng.choices(_CONCURRENT_FAULTS, k=_CONCURRENT_WRITES)
        with self.session.proxy.failing_calls(WRITES, faults):
            await self.feature.concurrently(*(partial(create, key) for key in new_keys))

        read = partial(self.feature.client.get, prefix, range_end=prefix + b":")  # ":" follows the digits
        stored = await self.feature.expect_ok("witness", read)
        versions = {row.key: row.version for row in stored.kvs}
        for key, outcome in outcomes.items():
            self._check_creation(key, outcome, stored_version=versions.get(key, 0))

    def _random_call_that_creates(self, key: bytes) -> Callable[[], Awaitable[object]]:
        calls: tuple[Callable[[], Awaitable[object]], ...] = (
            partial(self.db.put, key, b""),
            partial(self.db.put, key, b"", if_revision=0, idempotent=True),
            partial(self.db.txn, then=[Key(key).put(b"")]),
        )
        return self.rng.choice(calls)

    def _check_creation(self, key: bytes, outcome: object, stored_version: int) -> None:
        """Check that a new key was written as often as the outcome of its call allows.

        Args:
            outcome: The result or the error of the call.
            stored_version: The key's version, which counts its writes. 0 if the key does not exist.
        """
        exists = stored_version > 0
        if isinstance(outcome, Rejected):
            self.session.check_rejection_had_no_effect(
                f"the creation of {key!r}", outcome, has_effect=exists, keys=ObjectId.key(key)
            )
            return
        is_outcome_unknown = isinstance(outcome, TercetError)
        if is_outcome_unknown and not exists:
            return
        what = f"the version of {key!r} after one write"
        self.feature.check_equal(what, stored_version, 1, objects=[ObjectId.key(key)])

    async def write_idempotently(self) -> None:
        """Lose the response of an idempotent put or deletion, which the client then retries.

        The retries may be rejected. The client must not raise ``Rejected`` then, because the first attempt
        has been applied.
        """
        # A delayed attempt may be applied at any later time, so no other step may use this key.
        key = self.feature.name().encode()
        is_put = self.rng.random() < 0.6
        if is_put:
            call = partial(self.db.put, key, b"1", idempotent=True)
        else:
            await self.feature.expect_ok("witness", partial(self.feature.client.put, key, b"1"))
            call = partial(self.db.delete, key, idempotent=True)
        lost_response = self.feature.in_turn("losses", (*AFTER_REQUEST, CallFault.LATE, CallFault.OUTAGE))
        retry_faults = self.feature.in_turn("retry faults", _FAULTS_FOR_RETRIES)
        with self.session.proxy.failing_calls(WRITES, (lost_response, *retry_faults)):
            outcome = await self.session.attempt("idempotent", call, is_idempotent=True)
        exists = await self.session.read_as_witness(key) is not None
        self._check_idempotent_write(key, outcome, has_effect=exists if is_put else not exists)

    def _check_idempotent_write(self, key: bytes, outcome: object, *, has_effect: bool) -> None:
        """Check that a rejected write has had no effect, and that a successful one has had its effect."""
        if isinstance(outcome, Rejected):
            self.session.check_rejection_had_no_effect(
                "an idempotent write", outcome, has_effect=has_effect, keys=ObjectId.key(key)
            )
            abandon_iteration("an idempotent write", outcome)
        has_succeeded = not isinstance(outcome, TercetError)
        if has_succeeded:
            text = f"an idempotent write of {key!r} succeeded without an effect"
            self.feature.check(has_effect, text, objects=[ObjectId.key(key)])

    # -- if/then/else transactions ----------------------------------------------------------------

    async def txn(self) -> None:
        """Run a txn with random conditions and operations. Check which branch it takes, and its results."""
        conditions = self._random_conditions()
        all_hold = all(condition.holds for condition in conditions)
        compares = [condition.compare for condition in conditions]
        then = self._random_branch()
        otherwise = self._random_branch()
        taken_branch = then if all_hold else otherwise
        changes = [step.change for step in taken_branch if step.change is not None]
        call = partial(
            self.db.txn,
            when=compares,
            then=[step.operation for step in then],
            otherwise=[step.operation for step in otherwise],
        )
        response = await self.keys.write_with_faults("txn", call, changes)
        if response is None:  # an injected fault has made the call fail, and the model is up to date
            return
        # A response tells in two ways whether its conditions held.
        reported = (bool(response), response.succeeded)
        self.feature.check_equal(f"whether {compares} hold", reported, (all_hold, all_hold))
        self._check_txn_results(taken_branch, response.results, response.revision)
        self.keys.apply_to_model(changes, response.revision)

    def _check_txn_results(self, branch: list[_TxnStep], results: Sequence[object], revision: int) -> None:
        """Check the result of each operation of a branch, which must see the changes of those before it."""
        expected = []
        rows = self.keys.rows
        for step in branch:
            expected.append(step.expected_result(rows))
            if step.change is not None:
                rows = rows_after(rows, [step.change], revision)
        actual = [list(result) if isinstance(result, Listing) else result for result in results]
        self.feature.check_equal("the results of a txn", actual, expected)

    def _random_conditions(self) -> list[_Condition]:
        """Return random conditions for a txn, of which at most one is false.

        With two false conditions, a wrong evaluation of either would not change the branch.
        """
        candidate_count = self.rng.choice((0, 12, 12, 12))
        candidates = [self._random_condition() for _ in range(candidate_count)]
        true_conditions = [condition for condition in candidates if condition.holds]
        false_conditions = [condition for condition in candidates if not condition.holds]
        false_count = self.rng.randint(0, 1)
        return true_conditions + false_conditions[:false_count]

    def _random_condition(self) -> _Condition:
        """Return a random condition on a key or a prefix, and evaluate it in the model."""
        key = self.keys.random_key()
        target = Key(self.keys.as_str_or_bytes(key))
        row = self.keys.rows.get(key)
        # A relation builds a ``Compare`` from an attribute of ``target``, and a bool from a plain value.
        relation = self.rng.choice(_RELATIONS)
        match self.rng.choice(("value", "version", "create_revision", "mod_revision", "exists", "empty")):
            case "exists":
                exists = _Condition(target.exists, holds=row is not None)
                is_missing = _Condition(target.missing, holds=row is None)
                return self.rng.choice((exists, is_missing))
            case "empty":
                prefix = self.keys.random_prefix()
                is_empty = not any(name.startswith(prefix) for name in self.keys.rows)
                return _Condition(Prefix(self.keys.as_str_or_bytes(prefix)).empty, holds=is_empty)
            case "value":
                stored_value = row.value if row else b""
                operand = self.rng.choice((stored_value, b"3"))  # stored values start with digits
                compare = relation(target.value, self.keys.as_str_or_bytes(operand))
                # Every comparison with the value of a missing key is false.
                return _Condition(compare, holds=row is not None and relation(stored_value, operand))
            case numeric_field:
                stored_number = getattr(row, numeric_field) if row else 0
                bound = stored_number + self.rng.choice((-1, 0, 0, 1))
                compare = relation(getattr(target, numeric_field), bound)
                return _Condition(compare, holds=relation(stored_number, bound))

    def _random_branch(self) -> list[_TxnStep]:
        """Return 2 to 4 of these steps in a random order: a put, a get of its key, a deletion and a range."""
        keys = self.keys
        put_key = keys.random_key()
        deleted_prefix = keys.random_prefix()
        read_prefix = keys.random_prefix()
        sample = keys.as_str_or_bytes(b"")  # both reads use its type
        value = keys.new_value()

        delete = self._random_deletion(deleted_prefix, spared_key=put_key)
        put = _TxnStep(
            Key(put_key).put(keys.as_str_or_bytes(value)),
            change=Change(put_key, value),
            expected_result=lambda rows: None,
        )
        get = _TxnStep(
            Key(as_type_of(sample, put_key)).get(),
            change=None,
            expected_result=lambda rows: expected_entry(rows, put_key, sample),
        )
        read_range = _TxnStep(
            Prefix(as_type_of(sample, read_prefix)).range(),
            change=None,
            expected_result=lambda rows: expected_listing(rows, read_prefix, sample),
        )
        steps = [put, delete, get, read_range]
        return self.rng.sample(steps, self.rng.randint(2, len(steps)))

    def _random_deletion(self, prefix: bytes, spared_key: bytes) -> _TxnStep:
        """Return a step that deletes either ``prefix`` or a random key, and whose result is the count.

        It never deletes ``spared_key``, because etcd rejects a branch that deletes a key that it also puts.
        """
        if spared_key.startswith(prefix) or self.rng.random() < 0.5:
            all_keys = [self.keys.prefix + name for name in NAMES]
            change = Change(self.rng.choice([key for key in all_keys if key != spared_key]))
            operation = Key(change.key).delete()
        else:
            change = Change(prefix, is_prefix=True)
            operation = Prefix(prefix).delete()

        def deleted_count(rows: Rows) -> int:
            return len(rows) - len(rows_after(rows, [change]))

        return _TxnStep(operation, change, expected_result=deleted_count)

    # -- reads ------------------------------------------------------------------------------------

    async def get(self) -> None:
        """Let the witness put or delete a key. ``get`` and ``entry`` must see that on any member."""
        key = self.keys.random_key()
        new_value = self.rng.choice((None, b"", self.keys.new_value()))  # None deletes the key
        await self.keys.write_as_witness(Change(key, new_value))
        argument = self.keys.as_str_or_bytes(key)
        expected = expected_entry(self.keys.rows, key, sample=argument)
        expected_value = None if expected is None else expected.value
        objects = [ObjectId.key(key)]

        value = await self.session.read("get", partial(self.db.get, argument))
        self.feature.check_equal(f"the value of {key!r}", value, expected_value, objects=objects)
        entry = await self.session.read("entry", partial(self.db.entry, argument))
        self.feature.check_equal(f"the entry of {key!r}", entry, expected, objects=objects)

    def _random_revision_and_rows(self) -> tuple[int, Rows]:
        """Return the ``revision`` argument of a read, and the keys that the read must see."""
        if self.rng.random() < 0.6:
            return _LATEST_REVISION, self.keys.rows
        return self.rng.choice(list(self.keys.rows_by_revision.items()))

    async def range(self) -> None:
        """Read a prefix with a random ``revision``, ``limit`` and ``after``, and check the listing."""
        prefix = self.keys.random_prefix()
        argument = self.keys.as_str_or_bytes(prefix)
        revision, rows = self._random_revision_and_rows()
        has_revision = revision != _LATEST_REVISION
        limit = self.rng.choice((_NO_LIMIT, _NO_LIMIT, 1, 2, 3))
        after = self.rng.choice((None, self.keys.random_key(), self.keys.prefix))
        call = partial(
            self.db.range,
            prefix=argument,
            limit=limit,
            revision=revision,
            after=None if after is None else as_type_of(argument, after),
            # The model can predict a serializable read only at a fixed revision.
            serializable=has_revision and self.rng.random() < 0.3,
        )
        accepted_errors = _NO_SUCH_REVISION if has_revision else ()
        # Without a limit, the response is a stream, which the proxy can cut after its first message.
        fault = CallFault.TRUNCATE if limit == _NO_LIMIT else None
        try:
            listing = await self.session.read("range", call, accepted=accepted_errors, fault=fault)
        except RpcError:  # one of ``accepted_errors``
            return
        if after is not None:
            rows = {key: row for key, row in rows.items() if key > after}
        expected = expected_listing(rows, prefix, sample=argument)
        self._check_listing(f"the range {call.keywords}", listing, expected, limit)
        if has_revision:
            self.feature.check_equal("the revision of a range", listing.revision, revision)

    def _check_listing(self, what: str, listing: Listing[Any], remaining: list[Any], limit: int) -> None:
        """Check that a listing has the first ``limit`` rows of ``remaining``, and says if more follow."""
        expected = remaining if limit == _NO_LIMIT else remaining[:limit]
        has_more = len(expected) < len(remaining)
        self.feature.check_equal(what, (list(listing), listing.more), (expected, has_more))
        expected_dict = {row.key: row.value for row in expected}
        self.feature.check_equal(f"{what} as a dict", listing.as_dict(), expected_dict)

    async def pages(self) -> None:
        """Check that all pages of a prefix show one revision, although keys change and some reads fail."""
        prefix = self.keys.prefix + self.rng.choice((b"", b"", b"a"))
        argument = self.keys.as_str_or_bytes(prefix)
        revision, rows = self._random_revision_and_rows()
        size = self.rng.choice((1, 2, 2, 3))
        remaining = expected_listing(rows, prefix, argument)
        pages = aiter(self.db.pages(prefix=argument, size=size, revision=revision))
        next_page = partial(anext, pages, None)  # returns None after the last page
        # A compaction of the revision ends the step. ``Session.read`` raises no other ``RpcError``.
        with suppress(RpcError):
            while True:
                page = await self.session.read("page", next_page, accepted=[rpc_errors.COMPACTED])
                if page is None:
                    raise Anomaly(f"the pages of {prefix!r} end before {remaining[:1]}")
                self._check_listing(f"a page of {prefix!r}", page, remaining, size)
                if revision == _LATEST_REVISION:  # the first page fixes the revision for the later ones
                    revision = page.revision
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
            last_key = max(self.keys.rows, default=self.keys.random_key())
            new_value = self.rng.choice((None, self.keys.new_value()))  # None deletes the key
            await self.keys.write_as_witness(Change(last_key, new_value))
        elif roll < 0.7 and self._can_proxy_see_calls():
            # Reject enough calls for every retry, such as the one after the client has got a new token.
            with self.session.proxy.failing_calls(READS, [CallFault.REJECT] * 100):
                outcome = await self.session.attempt("page", next_page)
            self.feature.check(isinstance(outcome, TercetError), f"a rejected read returned {outcome!r}")

    def _can_proxy_see_calls(self) -> bool:
        """Return whether the proxy has seen any call. With TLS, it can neither see calls nor reject them."""
        return bool(self.session.proxy.calls)

    # -- the cluster ------------------------------------------------------------------------------

    async def describe_cluster(self) -> None:
        """Check that ``members`` is sorted and has a voter, and that ``status`` has the right cluster ID."""
        read_any_key = partial(self.feature.client.get, b"g")
        witness_response = await self.feature.expect_ok("witness", read_any_key)
        cluster_id = witness_response.header.cluster_id
        members = await self.session.read("members", self.db.members)
        ids = [member.id for member in members]
        self.feature.check_equal("the IDs of the members", ids, sorted(set(ids)))
        has_voter = any(member.peer_urls and not member.is_learner for member in members)
        self.feature.check(has_voter, f"the members include no voter: {members}")
        status = await self.session.read("status", self.db.status)
        self.feature.check_equal("the cluster ID in the status", status.header.cluster_id, cluster_id)

    async def fail_over(self) -> None:
        """Let the client's endpoint fail, and check that the client tries another one within a few calls."""
        proxy = self.session.proxy
        if len(self.session.rpc.endpoints) == 1:
            return
        endpoint = proxy.current_endpoint
        earlier_dial_count = len(proxy.dialed)
        fault = self.feature.in_turn("endpoint faults", list(EndpointFault))
        with proxy.failing_endpoint(fault, endpoint):
            for _ in range(_FAILOVER_CALLS):
                get = partial(self.db.get, self.keys.random_key())
                await self.session.attempt("get", get, is_idempotent=True)
                tried_endpoints = {proxy.current_endpoint, *proxy.dialed[earlier_dial_count:]}
                if tried_endpoints != {endpoint}:
                    return
        # The client has stayed. That is legal only with TLS, where the proxy cannot inject every fault.
        text = f"the client tried only {endpoint} in {_FAILOVER_CALLS} calls, although that was {fault.name}"
        self.feature.check(not self._can_proxy_see_calls(), text, violates="progress")
