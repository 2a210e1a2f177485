"""A public client behind a faulty proxy, and the checks of its retry policy that apply to every call.

The workload's own client (``FeatureClient.client``) is called the witness. It bypasses the proxy, and shows
what the calls of the public client have really done. A ``call_name``, such as "put", labels a call in the
history and in the texts of anomalies.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NoReturn, TypeVar

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import DatabaseFull, RpcError
from tercet.net.client.client import Client, rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.client.rpc.client import open_client
from tercet.net.client.rpc.connection import KeepaliveParams
from tercet.net.client.rpc.errors import ConnectionLost, NotProcessed, Unreachable
from tercet.net.client.rpc.values import KeyValue
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ...accepted_errors import is_inconclusive
from ...clients.faulty_proxy import BEFORE_REQUEST, CallFault, FaultyProxy, open_proxy
from ..base import FeatureClient, Indeterminate, unjustified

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
#: The faults for the first attempts of a write that is not idempotent. The client retries it only if no
#: member has received it, so a fault of that kind comes first, and at most one other fault follows.
WRITE_FAULTS: Final = (
    *((fault,) for fault in CallFault if fault is not CallFault.LATE),
    *((fault, CallFault.FAIL) for fault in BEFORE_REQUEST),
)


@asynccontextmanager
async def open_session(
    feature: FeatureClient, *, keepalive: KeepaliveParams | None = None
) -> AsyncIterator[Session]:
    """Connect a public client through a new proxy.

    Args:
        keepalive: The timeouts for dialing and for pings, for which ``connect`` has no parameter. With None,
            the client is created by ``connect``, and has the default ones.
    """
    feature.involve_library()
    rng = feature.rng
    shuffled_urls = rng.sample(feature.context.endpoints, len(feature.context.endpoints))
    timeout = rng.choice(_TIMEOUTS_SECONDS) * feature.timeout_scale
    async with open_proxy(feature.context.world, rng, feature.context.report_fault) as proxy:
        if keepalive is None:
            user, password = LOGIN
            db = connect(
                shuffled_urls, timeout=timeout, user=user, password=password, secret=False, world=proxy.world
            )
        else:
            rpc_client = open_client(
                proxy.world, shuffled_urls, request_timeout=timeout, login=LOGIN, keepalive=keepalive
            )
            db = Client(rpc_client)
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
        call_name: str,
        call: Callable[[], Awaitable[T]],
        *,
        accepted: Sequence[RpcError] = (),
        fault: CallFault | None = None,
    ) -> T:
        """Make a read, possibly with faults that the client must hide, and return its result.

        Args:
            accepted: The errors that the caller handles.
            fault: The fault to inject into the first attempt. With None, some reads get random faults.

        Raises:
            RpcError: One of ``accepted``.
            Indeterminate: A fault of the cluster has made the read fail.
        """
        faults = self._draw_read_faults() if fault is None else [fault]
        with self.proxy.failing_calls(READS, faults):
            outcome = await self.attempt(call_name, call, is_idempotent=True)
        if isinstance(outcome, RpcError) and outcome in accepted:
            raise outcome
        if isinstance(outcome, TercetError):
            abandon_iteration(call_name, outcome)
        return outcome

    def _draw_read_faults(self) -> list[CallFault]:
        """Draw one fault for each of the first attempts of a read. Most reads get no fault."""
        rng = self.feature.rng
        if rng.random() >= _READ_FAULT_FRACTION:
            return []
        failing_attempts = rng.choice((1, 1, 2))
        return [self.feature.in_turn("read faults", _READ_FAULTS) for _ in range(failing_attempts)]

    async def attempt(
        self, call_name: str, call: Callable[[], Awaitable[T]], *, is_idempotent: bool = False
    ) -> T | TercetError:
        """Make a call and return its result or error. Check that the client did not give up too early.

        Args:
            is_idempotent: Whether the client must also retry the call after a lost connection.
        """
        clock = self.feature.clock
        await self.feature.pace()
        # The client must keep retrying until its timeout. The 1% of slack allows for the rounding of timers.
        must_retry_until = clock.monotonic() + self.timeout * 0.99
        outcome = await self.feature.attempt(call_name, call)
        was_not_processed = isinstance(outcome, NotProcessed | Unreachable)
        is_safe_to_retry = was_not_processed or (is_idempotent and isinstance(outcome, ConnectionLost))
        if is_safe_to_retry:
            self.feature.check(
                clock.monotonic() >= must_retry_until,
                f"{call_name} failed before its timeout with an error that the client must retry: "
                f"{outcome!r}",
                self.feature.last_call,
                violates="progress",
            )
        return outcome

    async def read_as_witness(self, key: bytes) -> KeyValue[bytes] | None:
        """Return a key as the witness reads it, or None if it does not exist."""
        response = await self.feature.expect_ok("witness", partial(self.feature.client.get, key))
        return response.kvs[0] if response.kvs else None

    def check_rejection_had_no_effect(
        self, call_name: str, error: TercetError, *, has_effect: bool, keys: ObjectId
    ) -> None:
        """Check that a write that raised ``Rejected`` has had no effect on ``keys``."""
        if isinstance(error, DatabaseFull):  # etcd applies the write that exceeds its quota
            raise Indeterminate(str(error)) from error
        text = f"{call_name} took effect, although it raised the definite error {error!r}"
        self.feature.check(not has_effect, text, violates="definite errors", objects=[keys])


def abandon_iteration(call_name: str, error: TercetError) -> NoReturn:
    """End the iteration after an unexpected error: as an anomaly, unless faults can cause the error."""
    if is_inconclusive(error):
        raise Indeterminate(str(error)) from error
    raise unjustified(f"{call_name} was rejected: {error}", error)
