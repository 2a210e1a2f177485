"""A public client behind a faulty proxy, and the checks of its retry policy that apply to every call.

The workload's own client (``FeatureClient.client``) is the *witness*. It bypasses the proxy, and shows what
the calls of the public client have really done.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NoReturn, TypeVar

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.net.client.client import Client, rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.client.rpc import ConnectionLost, KeepaliveParams, NotProcessed, Unreachable, open_client
from tercet.net.client.rpc.values import KeyValue
from tercet.sim.faults.operator import LOGIN
from tercet.sim.objects import ObjectId

from ...accepted_errors import is_inconclusive
from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, FaultyProxy, open_proxy
from ..base import FeatureClient, Indeterminate, unjustified

__all__ = ["READS", "WRITES", "Session", "abandon", "open_session"]

T = TypeVar("T")

#: The gRPC methods that the public client reads and writes keys with.
READS: Final = ("Range", "RangeStream", "MemberList", "Status")
WRITES: Final = ("Put", "DeleteRange", "Txn")
_TIMEOUTS_SECONDS: Final = (0.6, 1.5)
_READ_FAULTS: Final = (
    *BEFORE_REQUEST, CallFault.CLOSE, CallFault.DRAIN, CallFault.DRAIN_AND_CLOSE, CallFault.GARBLE,
    CallFault.TRUNCATE, CallFault.TRUNCATE,
)  # fmt: skip
_READ_FAULT_FRACTION: Final = 0.3


@asynccontextmanager
async def open_session(
    feature: FeatureClient, *, keepalive: KeepaliveParams | None = None
) -> AsyncIterator[Session]:
    """Connect a public client through a new proxy.

    Args:
        keepalive: Timeouts that ``connect`` does not offer; None: those of ``connect``.
    """
    feature.involve_library()
    rng = feature.rng
    urls = rng.sample(feature.context.endpoints, len(feature.context.endpoints))
    timeout = rng.choice(_TIMEOUTS_SECONDS) * feature.timeout_scale
    async with open_proxy(feature.context.world, rng, feature.context.report_fault) as proxy:
        if keepalive is None:
            user, password = LOGIN
            db = connect(urls, timeout=timeout, user=user, password=password, world=proxy.world)
        else:
            db = Client(
                open_client(proxy.world, urls, request_timeout=timeout, login=LOGIN, keepalive=keepalive)
            )
        async with db:
            yield Session(feature, db, proxy, timeout)


class Session:
    """A public client and its proxy. Create it with ``open_session``."""

    def __init__(self, feature: FeatureClient, db: Client, proxy: FaultyProxy, timeout: float) -> None:
        self.feature = feature  # records the calls, and has the witness
        self.db = db  # the client under test
        self.rpc = rpc_client_of(db)  # its low-level client
        self.proxy = proxy  # between ``db`` and the cluster
        self.timeout = timeout  # of each request of ``db``, in seconds

    async def read(
        self,
        f: str,
        call: Callable[[], Awaitable[T]],
        *,
        accepted: Sequence[RpcError] = (),
        fault: CallFault | None = None,
    ) -> T:
        """Make a read, possibly with faults that the client must hide, and return its result.

        Args:
            accepted: The errors that the caller handles.
            fault: For the first attempt. None: random faults, or none.

        Raises:
            RpcError: One of ``accepted``.
            Indeterminate: A fault of the cluster has made the read fail.
        """
        rng = self.feature.rng
        faults = []
        if fault is not None:
            faults = [fault]
        elif rng.random() < _READ_FAULT_FRACTION:
            faults = rng.choices(_READ_FAULTS, k=rng.choice((1, 1, 2)))
        with self.proxy.failing_calls(READS, faults):
            outcome = await self.attempt(f, call, is_idempotent=True)
        if isinstance(outcome, RpcError) and outcome in accepted:
            raise outcome
        if isinstance(outcome, TercetError):
            abandon(f, outcome)
        return outcome

    def write_faults(self) -> list[CallFault]:
        """Draw the faults for the attempts of a write that is not idempotent. They may be none."""
        rng = self.feature.rng
        faults: list[CallFault] = []
        if rng.random() < 0.25:
            faults.append(rng.choice(BEFORE_REQUEST))
        roll = rng.random()
        if roll < 0.4:
            faults.append(rng.choice(AFTER_REQUEST))
        elif roll < 0.55:
            faults.append(rng.choice((CallFault.DRAIN, CallFault.REJECT, CallFault.STALL, CallFault.OUTAGE)))
        return faults

    async def attempt(
        self, f: str, call: Callable[[], Awaitable[T]], *, is_idempotent: bool = False
    ) -> T | TercetError:
        """Make a call and return its result or error. Check that the client did not give up too early.

        Args:
            is_idempotent: Whether the client must also retry the call after a lost connection.
        """
        clock = self.feature.clock
        await self.feature.pace()
        deadline = clock.monotonic() + self.timeout * 0.99  # timers are rounded
        outcome = await self.feature.attempt(f, call)
        was_not_processed = isinstance(outcome, NotProcessed | Unreachable)
        if was_not_processed or (is_idempotent and isinstance(outcome, ConnectionLost)):
            text = f"{f} failed before its timeout with an error that the client must retry: {outcome!r}"
            is_late = clock.monotonic() >= deadline
            self.feature.check(is_late, text, self.feature.last_call, violates="progress")
        return outcome

    async def stored(self, key: bytes) -> KeyValue[bytes] | None:
        """Return a key as the witness reads it, or None if it does not exist."""
        response = await self.feature.expect_ok("witness", partial(self.feature.client.get, key))
        return response.kvs[0] if response.kvs else None

    def check_definite(self, f: str, error: TercetError, has_effect: bool, keys: ObjectId) -> None:
        """Check that a write that raised ``Rejected`` has had no effect on ``keys``."""
        if rpc_errors.NO_SPACE.message in str(error):  # etcd applies the write that exceeds its quota
            raise Indeterminate(str(error))
        text = f"{f} took effect, although it raised the definite error {error!r}"
        self.feature.check(not has_effect, text, violates="definite errors", objects=[keys])


def abandon(f: str, error: TercetError) -> NoReturn:
    """End the iteration after an unexpected error: as an anomaly, unless faults can cause the error."""
    if is_inconclusive(error):
        raise Indeterminate(str(error))
    raise unjustified(f"{f} was rejected: {error}", error)
