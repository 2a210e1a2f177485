"""The workload ``client-leases``: lease scopes, keys with a TTL, and fenced writes.

Safety: the client relies on a lease for at most 90% of its TTL after it last sent a renewal, and cancels the
body by then. The proxy knows when that was on the client's own clock, so this check needs no tolerance.
Liveness: in a healed cluster, a lease survives the loss of a connection or of one endpoint.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from math import inf
from typing import Final, TypeAlias

import trio

from tercet.core import rpc_errors
from tercet.core.errors import Rejected, TercetError
from tercet.net.client.conflict import Conflict
from tercet.net.client.lease import Lease, LeaseLost
from tercet.net.client.recipes.mutex import LockHandle
from tercet.net.client.transaction import Transaction
from tercet.net.client.txn_builder import Key
from tercet.sim.objects import ObjectId

from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, EndpointFault
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient, Indeterminate
from .session import WRITES, Session, abandon, open_session

__all__ = ["run_client_leases"]

_TRUSTED_FRACTION: Final = 0.9  # docs/client.md: clocks may drift by 10%
_SHORT_TTL: Final = 2
_SURVIVOR_TTL: Final = 3  # leaves time for 3 attempts to renew
_LONG_TTL: Final = 60
_NOTICE_SECONDS: Final = 2.5  # a renewal notices a revocation within 2 s
_POLL_SECONDS: Final = 0.25
_CANCEL_SECONDS: Final = 0.02  # for the timers that are due to fire
_ROUNDING_SECONDS: Final = 1e-6
#: Other workloads may restart or remove a member after healing, but not during each of these attempts.
_ATTEMPTS: Final = 3
_RENEWALS: Final = ("LeaseKeepAlive",)
_LOCK_STATES: Final = ("held", "held", "deleted", "created again", "without its lease")

#: A part of an iteration. It returns the progress that it has missed, or None.
_Part: TypeAlias = Callable[[Session], Awaitable[str | None]]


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
    rng = feature.rng
    if feature.is_final:
        faults = rng.sample([*EndpointFault, CallFault.CLOSE, CallFault.FAIL, CallFault.STALL], 2)
        parts: list[_Part] = [partial(_survive, fault) for fault in faults]
        endings = (
            partial(_notice_revocation, waits=True),
            partial(_notice_revocation, waits=False),
            _release,
        )
        parts += rng.sample(endings, 2)
        await feature.concurrently(*(partial(_require, feature, part) for part in parts))
        return
    survive = partial(_survive, rng.choice(list(EndpointFault)))
    ending = rng.choice((_cut_off, _cut_off, survive))
    await feature.concurrently(partial(_run, feature, ending), partial(_run, feature, _write_with_leases))


async def _run(feature: FeatureClient, part: _Part) -> str | None:
    """Run a part in a new session, and return its result."""
    async with open_session(feature) as session:
        return await part(session)


async def _require(feature: FeatureClient, part: _Part) -> None:
    """Run a part in the healed cluster, where it must make its progress."""
    for _ in range(_ATTEMPTS):
        failure = await _run(feature, part)
        if failure is None:
            return
    # A slow real host or a clock jump can explain the failures.
    if feature.timeout_scale == 1 and not feature.clocks_jump:
        raise Anomaly(f"{failure}, {_ATTEMPTS} times after all faults had healed", violates="progress")


# -- scopes ---------------------------------------------------------------------------------------


async def _attach(session: Session, lease: Lease) -> tuple[bytes, int]:
    """Put a new key on a lease, in one of the client's ways. Return the key and its revision."""
    db = session.db
    key = session.feature.name().encode()

    async def put_key(txn: Transaction) -> None:
        txn.put(key, b"", lease=lease)

    call: Callable[[], Awaitable[object]] = session.feature.rng.choice((
        partial(db.put, key, b"", lease=lease),
        partial(db.put, key, b"", lease=lease, if_revision=0),
        partial(db.txn, then=[Key(key).put(b"", lease=lease)]),
        partial(db.transaction, put_key),
    ))  # fmt: skip
    outcome = await session.attempt("attach", call)
    if isinstance(outcome, TercetError):  # the lease may have expired while this host was paused
        raise Indeterminate(str(outcome))
    row = await session.stored(key)
    if row is None:
        text = f"{key!r} is gone, although its client relies on {lease!r}"
        session.feature.check(
            lease.lost or session.feature.clocks_jump,
            text,
            objects=[ObjectId.lease(lease.id), ObjectId.key(key)],
        )
        raise Indeterminate("the lease has expired")
    session.feature.check_equal(
        f"the lease of {key!r}", row.lease, lease.id, objects=[ObjectId.lease(lease.id), ObjectId.key(key)]
    )
    return key, row.create_revision


def _check_deadline(session: Session, lease: Lease) -> float:
    """Check ``Lease.remaining``, and return the latest time until which the client may rely on the lease."""
    request_times = [session.proxy.forwarded_at.get(method, -inf) for method in ("LeaseGrant", *_RENEWALS)]
    now = session.feature.clock.monotonic()
    trusted_until = max(request_times) + lease.ttl * _TRUSTED_FRACTION
    if trusted_until == -inf:  # the proxy cannot read TLS
        trusted_until = now + lease.ttl
    excess = now + lease.remaining - trusted_until
    text = (
        f"the client relies on {lease!r} for {excess:.6f} s more than 90% of the TTL since its last request"
    )
    session.feature.check(lease.lost or excess < _ROUNDING_SECONDS, text, objects=[ObjectId.lease(lease.id)])
    return trusted_until


def _check_ended(session: Session, lease: Lease) -> None:
    """Check that a lease whose scope has ended reports that."""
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


async def _cut_off(session: Session) -> None:
    """Cut the client off. It must cancel the body in time, and raise ``LeaseLost``."""
    feature = session.feature
    fault = feature.rng.choice(list(EndpointFault))
    lease = None
    try:
        async with session.db.lease(_SHORT_TTL) as lease:
            feature.involve(ObjectId.lease(lease.id))
            _check_deadline(session, lease)
            await feature.clock.sleep(feature.rng.choice((0, lease.ttl * 0.4)))  # before or after a renewal
            with session.proxy.failing_endpoint(fault):
                limit = _check_deadline(session, lease)
                while feature.clock.monotonic() < limit:
                    await feature.clock.sleep(min(_POLL_SECONDS, limit - feature.clock.monotonic()) + 0.001)
                    _check_deadline(session, lease)
                await feature.clock.sleep(_CANCEL_SECONDS)
                raise Anomaly(
                    f"the body of {lease!r} still runs after its deadline; all endpoints are {fault.name}",
                    objects=[ObjectId.lease(lease.id)],
                )
    except LeaseLost:
        assert lease is not None
        _check_ended(session, lease)
    else:
        raise Anomaly("the body of a lease was cancelled, but its scope raised nothing")


def _disturbed(session: Session, fault: CallFault | EndpointFault) -> AbstractContextManager[None]:
    """Inject a fault into the next renewal, or into the current endpoint if there is another one."""
    proxy = session.proxy
    if isinstance(fault, CallFault):
        return proxy.failing_calls(_RENEWALS, [fault])
    if len(session.rpc.endpoints) > 1:
        return proxy.failing_endpoint(fault, proxy.current_endpoint)
    proxy.close_connections()
    return nullcontext()


async def _survive(fault: CallFault | EndpointFault, session: Session) -> str | None:
    """Hold a lease until it has been renewed twice despite a fault.

    Return a description of the failure if the client loses the lease, and otherwise None.
    """
    clock = session.feature.clock
    try:
        async with session.db.lease(_SURVIVOR_TTL) as lease:
            with _disturbed(session, fault):
                for _ in range(2):
                    deadline = clock.monotonic() + lease.remaining
                    # Wait for a renewal, which moves the deadline.
                    while clock.monotonic() + lease.remaining < deadline + _POLL_SECONDS:
                        await clock.sleep(_POLL_SECONDS)
                        lease.check()
                        _check_deadline(session, lease)
    except LeaseLost:
        return f"the client lost its lease after the fault {fault.name}"
    return None


async def _notice_revocation(session: Session, *, waits: bool) -> str | None:
    """Revoke a lease as the witness. A renewal must notice that if the body ``waits``, and else the exit.

    Return a description of the failure if the client notices it too late or never, and otherwise None.
    """
    feature = session.feature
    has_finished = False
    try:
        async with session.db.lease(_LONG_TTL) as lease:
            await feature.expect_ok("revoke", partial(feature.client.lease_revoke, lease.id))
            if waits:
                await feature.clock.sleep(_NOTICE_SECONDS)
                has_finished = True
    except LeaseLost:
        return f"the body ran for {_NOTICE_SECONDS} s after its lease was revoked" if has_finished else None
    return "the scope of a revoked lease raised nothing"


async def _release(session: Session) -> str | None:
    """End a lease's scope normally, with an exception or by cancelling it. Its key must be deleted.

    Return a description of the failure if a key remains, and otherwise None.
    """
    key = b""
    for ending in ("returned", "raised", "was cancelled"):
        with suppress(InterruptedError), trio.CancelScope() as scope:
            async with session.db.lease(_LONG_TTL) as lease:
                key, _ = await _attach(session, lease)
                if ending == "raised":
                    raise InterruptedError
                if ending == "was cancelled":
                    scope.cancel()
                    await trio.lowlevel.checkpoint()
        _check_ended(session, lease)
        if await session.stored(key) is not None:
            return f"a key remained after the body of its lease {ending}"
    return None


# -- writes ---------------------------------------------------------------------------------------


async def _write_with_leases(session: Session) -> None:
    """Put a key with a TTL, and then make two fenced writes."""
    await _put_with_ttl(session)
    async with session.db.lease(_LONG_TTL) as lease:
        for _ in range(2):
            await _write_fenced(session, lease)


async def _put_with_ttl(session: Session) -> None:
    """Put a key with a TTL. Its lease must not be revoked if the put may have been applied."""
    feature = session.feature
    rng = feature.rng
    key = feature.name().encode()
    conflicts = rng.random() < 0.25
    # No key has the mod revision 1, so that condition always fails.
    call = partial(session.db.put, key, b"1", ttl=_LONG_TTL, if_revision=1 if conflicts else None)
    methods = rng.choice((WRITES, ("LeaseGrant",)))
    fault = rng.choice((*AFTER_REQUEST, *BEFORE_REQUEST, CallFault.STALL))
    with session.proxy.failing_calls(methods, [fault]):
        outcome = await session.attempt("put-ttl", call)
    row = await session.stored(key)
    if isinstance(outcome, Rejected):
        session.check_definite(
            "a put with a TTL", outcome, has_effect=row is not None, keys=ObjectId.key(key)
        )
        return
    revoked = session.proxy.calls["LeaseRevoke"]
    feature.check(
        not revoked,
        f"the client revoked the lease of {key!r}, whose put returned {outcome!r}",
        objects=[ObjectId.key(key)],
    )
    if isinstance(outcome, TercetError) or feature.clocks_jump:
        return
    if row is None or conflicts:
        raise Anomaly(
            f"a put with a TTL and {call.keywords} succeeded, and left {row}", objects=[ObjectId.key(key)]
        )
    state = await feature.expect_ok("witness", partial(feature.client.lease_time_to_live, row.lease))
    # A member that is not the leader may not know the lease yet.
    feature.check(
        row.lease != 0 and state.granted_ttl in (0, _LONG_TTL),
        f"{row} has the lease {state}",
        objects=[ObjectId.key(key)],
    )


async def _write_fenced(session: Session, lease: Lease) -> None:
    """Check that a write with ``held`` takes effect only while its lock is held, even if it is retried.

    This takes a lock, may lose it in one of several ways, and then makes a random kind of fenced write while
    the proxy may drop its responses. Afterwards it reads the key to see whether the write has taken effect.
    """
    feature = session.feature
    rng = feature.rng
    lock, revision = await _attach(session, lease)
    held = LockHandle(lock, revision, lease)
    state = rng.choice(_LOCK_STATES)
    await _change_lock(feature, lock, lease, state)
    await _check_is_held(session, held, lease, state)

    # A write of the lock's own key loses the lock, so that its retry fails after it has been applied.
    key = lock if rng.random() < 0.3 else feature.name().encode()
    writes = _fenced_writes(session, key, held)
    name = rng.choice((*writes, "idempotent put", "idempotent put"))
    faults = rng.choice(([], [CallFault.CLOSE], [CallFault.CLOSE], [CallFault.FAIL, CallFault.REJECT]))
    with session.proxy.failing_calls(WRITES, faults):
        outcome = await session.attempt("fenced", writes[name])

    row = await session.stored(key)
    has_effect = row is not None and row.value == b"fenced"
    what = f"a fenced {name} whose lock was {state}"
    objects = [ObjectId.key(key), ObjectId.key(lock), ObjectId.lease(lease.id)]
    is_allowed = state == "held" and name != "put at a wrong revision"
    feature.check(is_allowed or not has_effect, f"{what} took effect", violates="fencing", objects=objects)
    # A new key must have been written only once, unless the caller has allowed a repetition.
    if row is not None and key != lock and name != "idempotent put":
        feature.check_equal(f"the version after {what}", row.version, 1, objects=objects)

    # The outcome must agree with the effect. An unknown outcome agrees with both.
    if isinstance(outcome, Rejected):
        session.check_definite(what, outcome, has_effect, ObjectId.key(key))
        if not isinstance(outcome, Conflict):
            abandon(what, outcome)
        may_have_expired = lease.lost or feature.clocks_jump
        feature.check(not is_allowed or may_have_expired, f"{what} raised {outcome!r}", objects=objects)
    elif not isinstance(outcome, TercetError):
        feature.check(has_effect, f"{what} succeeded without an effect", objects=objects)


async def _change_lock(feature: FeatureClient, lock: bytes, lease: Lease, state: str) -> None:
    """Put the key of a held lock into one of the ``_LOCK_STATES``, as another client could."""
    if state in ("deleted", "created again"):
        await feature.expect_ok("evict", partial(feature.client.delete, lock))
    if state in ("created again", "without its lease"):
        lease_id = lease.id if state == "created again" else 0
        put = partial(feature.client.put, lock, b"", lease=lease_id)
        if await feature.request("evict", put) == rpc_errors.LEASE_NOT_FOUND:
            raise Indeterminate("the lease has expired")


async def _check_is_held(session: Session, held: LockHandle, lease: Lease, state: str) -> None:
    """Check that the condition ``is_held()`` is true exactly if the lock's key has never been deleted."""
    feature = session.feature
    response = await session.attempt("is-held", partial(session.db.txn, when=[held.is_held()]))
    if isinstance(response, TercetError) or lease.lost or feature.clocks_jump:
        return  # there is no result, or the key may have expired with its lease
    was_deleted = state in ("deleted", "created again")
    feature.check_equal(f"is_held() of a lock that was {state}", response.succeeded, not was_deleted)


def _fenced_writes(
    session: Session, key: bytes, held: LockHandle
) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return, by name, the ways to write the value "fenced" to a key under a lock."""

    async def put_key(txn: Transaction) -> None:
        txn.put(key, b"fenced")

    return {
        "put": partial(session.db.put, key, b"fenced", held=held),
        "idempotent put": partial(session.db.put, key, b"fenced", held=held, idempotent=True),
        "put at a wrong revision": partial(session.db.put, key, b"fenced", held=held, if_revision=1),
        "transaction": partial(session.db.transaction, put_key, held=held),
    }
