"""The workload ``client-leases``: lease scopes, keys with a TTL, and fenced writes.

Safety: the client relies on a lease for at most 90% of its TTL after it last sent a renewal, and cancels the
body by then. The proxy knows when that was on the client's own clock, so this check needs no tolerance.
Liveness: in a healed cluster, a lease survives the loss of a connection or of one endpoint.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple, TypeAlias

import trio

from tercet.core import rpc_errors
from tercet.core.errors import Rejected, TercetError
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.holding.lease import Lease, LeaseLost
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.keys.txn_builder import Key
from tercet.net.client.rpc.values import KeyValue
from tercet.sim.common.objects import ObjectId

from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, EndpointFault
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient, Indeterminate
from .session import WRITES, Session, abandon_iteration, open_session

_TRUSTED_FRACTION: Final = 0.9  # docs/client.md: clocks may drift by 10%
_SHORT_TTL: Final = 2
_SURVIVOR_TTL: Final = 3  # leaves time for 3 attempts to renew
_LONG_TTL: Final = 60
_NOTICE_SECONDS: Final = 2.5  # a renewal notices a revocation within 2 s
_POLL_SECONDS: Final = 0.25
_CANCEL_SECONDS: Final = 0.02  # for the timers that are due to fire
_ROUNDING_SECONDS: Final = 1e-6
#: Other workloads may restart or remove a member after healing, but not during each of these attempts.
_PROGRESS_ATTEMPTS: Final = 3
_IMPOSSIBLE_MOD_REVISION: Final = 1  # the first write has the revision 2
_RENEWALS: Final = ("LeaseKeepAlive",)

#: One check of an iteration. A check of liveness raises ``_NoProgressError`` if it fails.
_Part: TypeAlias = Callable[[Session], Awaitable[None]]


class _NoProgressError(Exception):
    """A liveness check has failed. Faults can cause that, so it is an anomaly only after healing."""


class _LockState(StrEnum):
    """What has happened to the key of a lock before a fenced write. The values appear in anomalies."""

    HELD = "held"
    DELETED = "deleted"
    CREATED_AGAIN = "created again"  # with the same lease, but with a new creation revision
    WITHOUT_LEASE = "without its lease"  # overwritten, so it has kept its creation revision

    @property
    def was_deleted(self) -> bool:
        return self in (_LockState.DELETED, _LockState.CREATED_AGAIN)


class _FencedWrite(NamedTuple):
    """A write with ``held`` that the client has made."""

    kind: str  # a key of the result of ``_fenced_writes``
    key: bytes
    outcome: object  # its result or its error


@feature_workload(
    "client-leases",
    checks="lease guarantee",
    pause_ms=300,
    weight=2,
    needs_final=True,
    summary=(
        "The Python client renews a lease across lost connections, reports its loss in time, and fences "
        "writes."
    ),
    explanation=(
        "The client must cancel a lease's scope before the lease can expire, and must keep the lease while a "
        "member can renew it."
    ),
)
async def run_client_leases(feature: FeatureClient) -> None:
    """Run one iteration. Its parts mostly wait, so they run concurrently, each with a client of its own."""
    if feature.is_final:
        await _check_liveness_after_healing(feature)
        return
    rng = feature.rng
    survival = partial(_check_lease_survives, rng.choice(list(EndpointFault)))
    scope_check = rng.choice((_check_loss_when_cut_off, _check_loss_when_cut_off, survival))
    # Faults may still be active, so this ignores whether a part has made progress.
    await feature.concurrently(
        partial(_run_in_new_session, feature, scope_check),
        partial(_run_in_new_session, feature, _write_with_leases),
    )


async def _check_liveness_after_healing(feature: FeatureClient) -> None:
    """Check that a lease survives two random faults, and that two random ways to end a lease work."""
    rng = feature.rng
    faults = rng.sample([*EndpointFault, CallFault.CLOSE, CallFault.FAIL, CallFault.STALL], 2)
    parts: list[_Part] = [partial(_check_lease_survives, fault) for fault in faults]
    endings = (
        partial(_check_revocation_is_noticed, body_waits=True),
        partial(_check_revocation_is_noticed, body_waits=False),
        _check_exit_revokes_lease,
    )
    parts += rng.sample(endings, 2)
    await feature.concurrently(*(partial(_run_requiring_progress, feature, part) for part in parts))


async def _run_in_new_session(feature: FeatureClient, part: _Part) -> _NoProgressError | None:
    """Run a part with a new client and proxy. Return its ``_NoProgressError``, or None if it has passed."""
    async with open_session(feature) as session:
        try:
            await part(session)
        except _NoProgressError as failure:
            return failure
    return None


async def _run_requiring_progress(feature: FeatureClient, part: _Part) -> None:
    """Run a part in the healed cluster, and raise ``Anomaly`` if it makes no progress in any attempt."""
    for _ in range(_PROGRESS_ATTEMPTS):
        failure = await _run_in_new_session(feature, part)
        if failure is None:
            return
    is_on_slow_host = feature.timeout_scale != 1
    if is_on_slow_host or feature.clocks_jump:
        return  # either can explain the failures
    raise Anomaly(f"{failure}, {_PROGRESS_ATTEMPTS} times after all faults had healed", violates="progress")


# -- scopes ---------------------------------------------------------------------------------------


async def _put_key_on_lease(session: Session, lease: Lease) -> KeyValue[bytes]:
    """Put a new key on a lease, check that it has that lease, and return it as the witness reads it.

    Raises:
        Indeterminate: The put has failed, or the lease has legally expired.
    """
    feature = session.feature
    key = feature.name().encode()
    outcome = await session.attempt("attach", _random_put_with_lease(session, key, lease))
    if isinstance(outcome, TercetError):  # the lease may have expired while this host was paused
        raise Indeterminate(str(outcome)) from outcome
    row = await session.read_as_witness(key)
    objects = [ObjectId.lease(lease.id), ObjectId.key(key)]
    if row is None:
        text = f"{key!r} is gone, although its client relies on {lease!r}"
        feature.check(_may_have_expired(feature, lease), text, objects=objects)
        raise Indeterminate("the lease has expired")
    feature.check_equal(f"the lease of {key!r}", row.lease, lease.id, objects=objects)
    return row


def _random_put_with_lease(session: Session, key: bytes, lease: Lease) -> Callable[[], Awaitable[object]]:
    """Return a call that puts a key on a lease, in a random one of the ways that the client offers."""
    db = session.db

    async def put_key(txn: Transaction) -> None:
        txn.put(key, b"", lease=lease)

    calls: tuple[Callable[[], Awaitable[object]], ...] = (
        partial(db.put, key, b"", lease=lease),
        partial(db.put, key, b"", lease=lease, if_revision=0),
        partial(db.txn, then=[Key(key).put(b"", lease=lease)]),
        partial(db.transaction, put_key),
    )
    return session.feature.rng.choice(calls)


def _may_have_expired(feature: FeatureClient, lease: Lease) -> bool:
    """Return whether the cluster may legally have expired a lease whose scope still runs."""
    return lease.lost or feature.clocks_jump


def _check_deadline(session: Session, lease: Lease) -> float:
    """Check that ``Lease.remaining`` does not reach beyond the time until which the lease is safe to use.

    Returns:
        That time, on the client's monotonic clock.
    """
    now = session.feature.clock.monotonic()
    forwarded_at = session.proxy.forwarded_at
    request_times = [forwarded_at[method] for method in ("LeaseGrant", *_RENEWALS) if method in forwarded_at]
    if request_times:
        trusted_until = max(request_times) + lease.ttl * _TRUSTED_FRACTION
    else:  # with TLS, the proxy sees no requests, so only the whole TTL is a certain bound
        trusted_until = now + lease.ttl
    excess = now + lease.remaining - trusted_until
    text = (
        f"the client relies on {lease!r} for {excess:.6f} s more than 90% of the TTL since its last request"
    )
    session.feature.check(lease.lost or excess < _ROUNDING_SECONDS, text, objects=[ObjectId.lease(lease.id)])
    return trusted_until


def _check_lease_reports_its_end(session: Session, lease: Lease) -> None:
    """Check that a lease whose scope has ended is lost, has no time left, and raises from ``check``."""
    session.feature.check_equal(
        "(lost, remaining) after a lease's scope",
        (lease.lost, lease.remaining),
        (True, 0),
        objects=[ObjectId.lease(lease.id)],
    )
    with suppress(LeaseLost):
        lease.check()
        raise Anomaly(
            "Lease.check raised nothing after the lease's scope", objects=[ObjectId.lease(lease.id)]
        )


async def _check_loss_when_cut_off(session: Session) -> None:
    """Let all endpoints fail. The client must cancel the lease's body in time, and raise ``LeaseLost``."""
    feature = session.feature
    fault = feature.rng.choice(list(EndpointFault))
    lease = None
    try:
        async with session.db.lease(_SHORT_TTL) as lease:
            feature.involve(ObjectId.lease(lease.id))
            _check_deadline(session, lease)
            await feature.clock.sleep(feature.rng.choice((0, lease.ttl * 0.4)))  # before or after a renewal
            with session.proxy.failing_endpoint(fault):
                # The client must cancel this wait.
                await _wait_past_deadline(session, lease)
                raise Anomaly(
                    f"the body of {lease!r} still runs after its deadline; all endpoints are {fault.name}",
                    objects=[ObjectId.lease(lease.id)],
                )
    except LeaseLost:
        assert lease is not None
        _check_lease_reports_its_end(session, lease)
    else:
        raise Anomaly("the body of a lease was cancelled, but its scope raised nothing")


async def _wait_past_deadline(session: Session, lease: Lease) -> None:
    """Sleep until just after the lease's current deadline, and check ``Lease.remaining`` periodically."""
    clock = session.feature.clock
    deadline = _check_deadline(session, lease)
    while clock.monotonic() < deadline:
        await clock.sleep(min(_POLL_SECONDS, deadline - clock.monotonic()) + 0.001)
        _check_deadline(session, lease)
    await clock.sleep(_CANCEL_SECONDS)


def _inject_fault(session: Session, fault: CallFault | EndpointFault) -> AbstractContextManager[None]:
    """Return a scope that injects a ``CallFault`` into the next renewal, or fails the current endpoint.

    No lease could survive the failure of the client's only endpoint. In that case, this only closes the
    connections.
    """
    proxy = session.proxy
    if isinstance(fault, CallFault):
        return proxy.failing_calls(_RENEWALS, [fault])
    if len(session.rpc.endpoints) > 1:
        return proxy.failing_endpoint(fault, proxy.current_endpoint)
    proxy.close_connections()
    return nullcontext()


async def _check_lease_survives(fault: CallFault | EndpointFault, session: Session) -> None:
    """Check that the client renews a lease twice despite a fault. Raise ``_NoProgressError`` otherwise."""
    try:
        async with session.db.lease(_SURVIVOR_TTL) as lease:
            with _inject_fault(session, fault):
                await _wait_for_renewal(session, lease)
                await _wait_for_renewal(session, lease)
    except LeaseLost:
        raise _NoProgressError(f"the client lost its lease after the fault {fault.name}") from None


async def _wait_for_renewal(session: Session, lease: Lease) -> None:
    """Wait until a renewal has moved the end of ``Lease.remaining``. Raise ``LeaseLost`` if none does."""
    clock = session.feature.clock
    old_deadline = clock.monotonic() + lease.remaining
    # A renewal moves the deadline by more than ``_POLL_SECONDS``, unlike a rounding error.
    while clock.monotonic() + lease.remaining < old_deadline + _POLL_SECONDS:
        await clock.sleep(_POLL_SECONDS)
        lease.check()
        _check_deadline(session, lease)


async def _check_revocation_is_noticed(session: Session, *, body_waits: bool) -> None:
    """Let the witness revoke a lease, and check that the lease's scope raises ``LeaseLost``.

    Args:
        body_waits: If true, the body keeps running, so a renewal must notice the revocation and cancel it.
            Otherwise the body ends immediately, and the exit of the scope must notice it.

    Raises:
        _NoProgressError: The client has noticed the revocation too late, or never.
    """
    feature = session.feature
    was_noticed_too_late = False
    try:
        async with session.db.lease(_LONG_TTL) as lease:
            await feature.expect_ok("revoke", partial(feature.client.lease_revoke, lease.id))
            if body_waits:
                await feature.clock.sleep(_NOTICE_SECONDS)
                was_noticed_too_late = True
    except LeaseLost:
        if was_noticed_too_late:
            text = f"the body ran for {_NOTICE_SECONDS} s after its lease was revoked"
            raise _NoProgressError(text) from None
    else:
        raise _NoProgressError("the scope of a revoked lease raised nothing")


async def _check_exit_revokes_lease(session: Session) -> None:
    """End a lease's scope normally, with an exception, and by cancelling it. Each must delete its key.

    Raises:
        _NoProgressError: A key remains.
    """
    key = b""
    for ending in ("returned", "raised", "was cancelled"):
        with suppress(InterruptedError), trio.CancelScope() as scope:
            async with session.db.lease(_LONG_TTL) as lease:
                row = await _put_key_on_lease(session, lease)
                key = row.key
                if ending == "raised":
                    raise InterruptedError  # stands for any exception of an application
                if ending == "was cancelled":
                    scope.cancel()
                    await trio.lowlevel.checkpoint()
        _check_lease_reports_its_end(session, lease)
        if await session.read_as_witness(key) is not None:
            raise _NoProgressError(f"a key remained after the body of its lease {ending}")


# -- writes ---------------------------------------------------------------------------------------


async def _write_with_leases(session: Session) -> None:
    """Put a key with a TTL, and then make two fenced writes."""
    await _put_with_ttl(session)
    async with session.db.lease(_LONG_TTL) as lease:
        for _ in range(2):
            await _write_fenced(session, lease)


async def _put_with_ttl(session: Session) -> None:
    """Put a key with a TTL, for which the client grants a lease, while the grant or the put has a fault.

    The client must not revoke that lease if the put may have been applied, because that deletes the key.
    """
    feature = session.feature
    rng = feature.rng
    key = feature.name().encode()
    objects = [ObjectId.key(key)]
    must_conflict = rng.random() < 0.25
    if_revision = _IMPOSSIBLE_MOD_REVISION if must_conflict else None
    call = partial(session.db.put, key, b"1", ttl=_LONG_TTL, if_revision=if_revision)
    failing_methods = rng.choice((WRITES, ("LeaseGrant",)))
    fault = rng.choice((*AFTER_REQUEST, *BEFORE_REQUEST, CallFault.STALL))
    with session.proxy.failing_calls(failing_methods, [fault]):
        outcome = await session.attempt("put-ttl", call)

    row = await session.read_as_witness(key)
    if isinstance(outcome, Rejected):
        session.check_rejection_had_no_effect(
            "a put with a TTL", outcome, has_effect=row is not None, keys=ObjectId.key(key)
        )
        return
    text = f"the client revoked the lease of {key!r}, whose put returned {outcome!r}"
    feature.check(session.proxy.calls["LeaseRevoke"] == 0, text, objects=objects)
    is_outcome_unknown = isinstance(outcome, TercetError)
    if is_outcome_unknown or feature.clocks_jump:
        return  # the key may be missing, or may have expired
    if row is None or must_conflict:
        raise Anomaly(f"a put with a TTL and {call.keywords} succeeded, and left {row}", objects=objects)
    await _check_has_long_lease(feature, row)


async def _check_has_long_lease(feature: FeatureClient, row: KeyValue[bytes]) -> None:
    """Check that a key is attached to a lease that was granted for ``_LONG_TTL``."""
    state = await feature.expect_ok("witness", partial(feature.client.lease_time_to_live, row.lease))
    # A member that is not the leader may not know the lease yet, and then reports 0.
    is_ttl_right = state.granted_ttl in (0, _LONG_TTL)
    text = f"{row} has the lease {state}"
    feature.check(row.lease != 0 and is_ttl_right, text, objects=[ObjectId.key(row.key)])


async def _write_fenced(session: Session, lease: Lease) -> None:
    """Take a lock, perhaps lose it, and check that a write with ``held`` takes effect only if it is held."""
    lock_row = await _put_key_on_lease(session, lease)
    held = LockHandle(lock_row.key, lock_row.create_revision, lease)
    lock_state = session.feature.rng.choice((_LockState.HELD, *_LockState))  # HELD is twice as likely
    await _change_lock(session.feature, held, lock_state)
    await _check_is_held(session, held, lock_state)
    write = await _attempt_fenced_write(session, held)
    await _check_fenced_write(session, write, held, lock_state)


async def _attempt_fenced_write(session: Session, held: LockHandle) -> _FencedWrite:
    """Make a random kind of fenced write, whose response the proxy may drop."""
    rng = session.feature.rng
    # A write to the lock's own key removes its lease, and so loses the lock. A retry of that write then
    # fails, although the first attempt has been applied.
    key = held.key if rng.random() < 0.3 else session.feature.name().encode()
    calls_by_kind = _fenced_writes(session, key, held)
    kind = rng.choice((*calls_by_kind, "idempotent put", "idempotent put"))
    faults = rng.choice(([], [CallFault.CLOSE], [CallFault.CLOSE], [CallFault.FAIL, CallFault.REJECT]))
    with session.proxy.failing_calls(WRITES, faults):
        outcome = await session.attempt("fenced", calls_by_kind[kind])
    return _FencedWrite(kind, key, outcome)


async def _check_fenced_write(
    session: Session, write: _FencedWrite, held: LockHandle, lock_state: _LockState
) -> None:
    """Read the key of a fenced write, and check that its effect agrees with the lock and with its outcome."""
    feature = session.feature
    row = await session.read_as_witness(write.key)
    has_effect = row is not None and row.value == b"fenced"
    what = f"a fenced {write.kind} whose lock was {lock_state}"
    objects = [ObjectId.key(write.key), ObjectId.key(held.key), ObjectId.lease(held.lease.id)]

    is_allowed = lock_state is _LockState.HELD and write.kind != "put at a wrong revision"
    feature.check(is_allowed or not has_effect, f"{what} took effect", violates="fencing", objects=objects)
    is_new_key = write.key != held.key
    may_be_repeated = write.kind == "idempotent put"
    if row is not None and is_new_key and not may_be_repeated:
        feature.check_equal(f"the version after {what}", row.version, 1, objects=objects)

    outcome = write.outcome
    if isinstance(outcome, Rejected):
        session.check_rejection_had_no_effect(
            what, outcome, has_effect=has_effect, keys=ObjectId.key(write.key)
        )
        if not isinstance(outcome, Conflict):
            abandon_iteration(what, outcome)
        is_conflict_justified = not is_allowed or _may_have_expired(feature, held.lease)
        feature.check(is_conflict_justified, f"{what} raised {outcome!r}", objects=objects)
    elif not isinstance(outcome, TercetError):  # any other error is an unknown outcome, which allows both
        feature.check(has_effect, f"{what} succeeded without an effect", objects=objects)


async def _change_lock(feature: FeatureClient, held: LockHandle, state: _LockState) -> None:
    """Let the witness delete or overwrite the key of a held lock, so that it is in this state."""
    if state.was_deleted:
        await feature.expect_ok("evict", partial(feature.client.delete, held.key))
    if state in (_LockState.CREATED_AGAIN, _LockState.WITHOUT_LEASE):
        lease_id = held.lease.id if state is _LockState.CREATED_AGAIN else 0
        put = partial(feature.client.put, held.key, b"", lease=lease_id)
        if await feature.request("evict", put) == rpc_errors.LEASE_NOT_FOUND:
            raise Indeterminate("the lease has expired")


async def _check_is_held(session: Session, held: LockHandle, state: _LockState) -> None:
    """Check that the condition ``is_held()`` is true exactly if the lock's key has never been deleted."""
    feature = session.feature
    response = await session.attempt("is-held", partial(session.db.txn, when=[held.is_held()]))
    if isinstance(response, TercetError) or _may_have_expired(feature, held.lease):
        return  # there is no result, or the key may have expired with its lease
    feature.check_equal(f"is_held() of a lock that was {state}", response.succeeded, not state.was_deleted)


def _fenced_writes(
    session: Session, key: bytes, held: LockHandle
) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return, by name, the ways to write the value "fenced" to a key under a lock."""

    async def put_key(txn: Transaction) -> None:
        txn.put(key, b"fenced")

    return {
        "put": partial(session.db.put, key, b"fenced", held=held),
        "idempotent put": partial(session.db.put, key, b"fenced", held=held, idempotent=True),
        "put at a wrong revision": partial(
            session.db.put, key, b"fenced", held=held, if_revision=_IMPOSSIBLE_MOD_REVISION
        ),
        "transaction": partial(session.db.transaction, put_key, held=held),
    }
