"""The model of one scope that holds a lock, a semaphore slot, a leadership or a job."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import Final, Generic, NamedTuple, TypeVar

from tercet.core.rpc_errors import LEASE_NOT_FOUND, RpcError
from tercet.jepsen_like.history.format import Operation
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.holding.lease import LeaseLost, seconds_until_expiry
from tercet.net.client.rpc.values import Delete, Put
from tercet.sim.common.objects import ObjectId

from ..base import FeatureClient

Handle = TypeVar("Handle", bound=LockHandle)

_ROUNDING_SECONDS: Final = 1e-6  # a timer fires at a whole nanosecond, which may be just before its deadline


async def revoke(feature: FeatureClient, lease_id: int) -> None:
    """Return once a lease is gone. Raises ``Indeterminate`` if the outcome is unknown."""
    response = await feature.request("revoke", partial(feature.client.lease_revoke, lease_id), value=lease_id)
    if isinstance(response, RpcError) and response != LEASE_NOT_FOUND:
        raise response


class Hold(NamedTuple):
    """A ``hold`` operation in the history."""

    since: int  # its invocation time in ns
    client: int  # the number of the client host
    token: int  # the fencing token

    def describe(self) -> str:
        return f"client {self.client} (since {self.since / 1e9:.3f} s, token {self.token})"


@contextmanager
def recording_hold(feature: FeatureClient, name: str, held: LockHandle, api: str) -> Iterator[Hold]:
    """Record the body as an operation that holds ``name``. ``api`` names the API that acquired it."""
    number = feature.context.number
    token = held.revision
    text = f"holds {name} through {api}, with key {held.key.decode()} and token {token}"
    operation = Operation(number, f"{feature.kind}.hold", 0, key=name, value=token, description=text)
    with feature.recorder.interval(operation, feature.context.now) as since:
        yield Hold(since, number, token)


def check_exclusion(feature: FeatureClient, name: str, size: int, holds: Sequence[Hold]) -> None:
    """Check that at most ``size`` clients hold ``name``. The anomaly marks all ``holds`` in the history."""
    is_within_limit = len(holds) <= size
    holders = " and ".join(hold.describe() for hold in sorted(holds))
    invocation_times = [hold.since for hold in holds]
    feature.check(
        is_within_limit,
        f"{holders} hold {name} at the same time",
        *invocation_times,
        violates="mutual exclusion",
        objects=() if is_within_limit else feature.involved(),
    )


class Holder(Generic[Handle]):
    """Checks that a scope raises ``LeaseLost`` if it was evicted, and never while it owns its key.

    Args:
        name: The object that the scope holds, for the history.
        api: The API that acquires it, such as "db.lock()".
    """

    def __init__(self, feature: FeatureClient, name: str, api: str) -> None:
        """Start outside the scope; ``hold`` enters it."""
        self._feature = feature
        self._name = name
        self._api = api
        self.operation: Hold  # from the start of the body
        #: The handle, from the start of the body.
        self.handle: Handle | None = None
        self.is_inside = False  # the body runs
        self.has_ended = False  # the scope has exited
        self.was_lost = False  # the scope has raised ``LeaseLost``
        self.may_be_evicted = False  # an eviction has begun
        self._must_raise_lease_lost = False  # an eviction has completed while the body ran
        self._lease_valid_until = 0.0  # on the monotonic clock; set when the body ends

    @property
    def is_owner(self) -> bool:
        """Whether the body runs and its key certainly exists."""
        if self.handle is None or self.may_be_evicted or self._feature.clocks_jump:
            return False
        return self.is_inside and not self.handle.lost

    @asynccontextmanager
    async def hold(self, scope: AbstractAsyncContextManager[Handle]) -> AsyncIterator[Handle]:
        """Enter ``scope``, such as that of a lock, run the body in it, and check how the scope ends.

        ``LeaseLost`` propagates only if the scope raises it before the body has begun. A later one is checked
        and suppressed, and sets ``was_lost``.
        """
        feature = self._feature
        try:
            async with scope as handle:
                with self._tracking_body(handle):
                    yield handle
            text = f"the holder of {handle.key.decode()} was evicted, but its scope ended without an error"
            feature.check(
                not self._must_raise_lease_lost, text, self.operation.since, objects=self._key_and_lease()
            )
        except LeaseLost as error:
            if self.handle is None:  # the body has not begun
                raise
            self.was_lost = True
            self._check_loss_is_justified(error)
        finally:
            self.has_ended = True
        assert self.handle is not None
        text = f"the handle of {self.handle.key.decode()} is not lost after its scope has ended"
        feature.check(self.handle.lost, text, self.operation.since, objects=self._key_and_lease())

    @contextmanager
    def _tracking_body(self, handle: Handle) -> Iterator[None]:
        """Record in this object and in the history that the body runs."""
        self.handle = handle
        self.is_inside = True
        try:
            with recording_hold(self._feature, self._name, handle, self._api) as operation:
                self.operation = operation
                yield
        finally:
            self.is_inside = False
            self._lease_valid_until = self._feature.clock.monotonic() + seconds_until_expiry(handle.lease)

    def _key_and_lease(self) -> list[ObjectId]:
        assert self.handle is not None
        return [ObjectId.key(self.handle.key), ObjectId.lease(self.handle.lease.id)]

    def _check_loss_is_justified(self, error: LeaseLost) -> None:
        """Check that an eviction, a failed read or a possible expiry explains why the scope has raised."""
        feature = self._feature
        # At its exit, the scope reads its key to confirm it. If that read fails, its error is the cause.
        is_unconfirmed = error.__cause__ is not None
        remaining = self._lease_valid_until - feature.clock.monotonic()
        may_have_expired = feature.clocks_jump or remaining < _ROUNDING_SECONDS
        is_justified = self.may_be_evicted or is_unconfirmed or may_have_expired
        text = f"a holder with a valid lease and key got LeaseLost: {error}"
        feature.check(is_justified, text, self.operation.since, objects=self._key_and_lease())

    async def evict(self) -> None:
        """Evict the holder: delete its key, overwrite the key without its lease, or revoke the lease.

        Raises:
            Indeterminate: The outcome is unknown.
        """
        feature = self._feature
        assert self.handle is not None
        key = self.handle.key
        self.may_be_evicted = True
        if feature.rng.random() < 0.25:
            await revoke(feature, self.handle.lease.id)
        else:
            change = feature.rng.choice((Delete(key), Put(key, b""), Put(key, b"x")))
            # Change the key only if it still belongs to this holder. If the lease of a job's claim has just
            # expired, the same key can belong to another worker.
            evict = partial(feature.client.txn, self.handle.fence.conditions(), [change])
            await feature.expect_ok("evict", evict, key=key.decode())
        # If the body has ended in the meantime, the scope may have confirmed its key before the eviction.
        self._must_raise_lease_lost = self.is_inside
