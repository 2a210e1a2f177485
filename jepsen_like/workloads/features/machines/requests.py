"""Recorded requests to the Machines service. All functions raise like ``FeatureClient.expect_ok``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, TypeAlias, TypeVar

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto.rpc_pb2 import AuthStatusRequest
from tercet.net.client.rpc import RpcClient
from tercet.net.statemachine.declare import Method
from tercet.net.statemachine.errors import NOT_ANNOUNCED
from tercet.sim.faults.operator import call_unary

from ..base import Anomaly, FeatureClient, Indeterminate

__all__ = [
    "TIME_WAS_RESET", "Step", "auth_status", "call", "expect", "export", "inspect_all", "poll", "retry",
    "run_steps", "send", "time_out", "unique_number",
]  # fmt: skip

T = TypeVar("T")
#: An idempotent part of an iteration.
Step: TypeAlias = Callable[[FeatureClient], Awaitable[object]]

#: A key of ``Recorder.shared``. Once it exists, the replicated time may go back at any moment.
TIME_WAS_RESET: Final = "g/machines/time-was-reset"
_ATTEMPTS: Final = 3
_POLL_SECONDS: Final = (0.03, 0.1, 0.2, 0.4, 0.8)
_SERVICE: Final = rpc.DESCRIPTOR.services_by_name["Machines"]


def unique_number(feature: FeatureClient) -> int:
    """Return a number above all earlier ones, also those of other and of killed clients."""
    return feature.recorder.time(feature.context.now())


async def auth_status(feature: FeatureClient) -> tuple[bool, int]:
    """Return whether authentication is enabled, and its revision. No pair recurs after a change."""
    attempt = partial(call_unary, feature.client, "Auth/AuthStatus", AuthStatusRequest())
    status = await feature.expect_ok("AuthStatus", attempt)
    return status.enabled, status.authRevision


async def call(feature: FeatureClient, method: Method[..., T], *arguments: Any) -> T:
    """Call a command or a query that must succeed."""
    attempt = partial(feature.db.call, method, *arguments)
    result: T = await feature.expect_ok(method.name, attempt)
    return result


async def send(feature: FeatureClient, method: str, request: Any, client: RpcClient | None = None) -> Any:
    """Send one attempt of a unary RPC. Return its response or its definite ``RpcError``."""
    read = getattr(rpc, _SERVICE.methods_by_name[method].output_type.name).FromString
    attempt = partial((client or feature.client).call, f"/{_SERVICE.full_name}/{method}", request, read)
    response = await feature.request(method, attempt, client=client)
    if isinstance(response, RpcError) and NOT_ANNOUNCED in response.message:
        raise Indeterminate(response.message)
    return response


async def expect(feature: FeatureClient, method: str, request: Any, status: Status = Status.OK) -> Any:
    """Like ``send``, but require a status."""
    response = await send(feature, method, request)
    feature.checked += 1
    if (response.code if isinstance(response, RpcError) else Status.OK) != status:
        text = f"{method}({request!s:.300}) should have the status {status.name}: {response!s:.300}"
        raise Anomaly(" ".join(text.split()), feature.last_call)
    return response


async def retry(attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent action a few times while its outcome is unknown."""
    for _ in range(_ATTEMPTS - 1):
        with suppress(Indeterminate):
            return await attempt()
    return await attempt()


async def run_steps(feature: FeatureClient, all_steps: Callable[[Random], Iterator[Step | None]]) -> None:
    """Run the next steps, up to a None. The next call repeats an unfinished one, also after a restart.

    Args:
        all_steps: Returns the steps of a workload, without end. It is called once per run.
    """
    shared, steps, current = feature.recorder.shared, f"g/{feature.kind}/steps", f"g/{feature.kind}/step"
    if steps not in shared:
        shared[steps] = all_steps(Random(feature.rng.random()))
    shared[current] = shared.get(current) or next(shared[steps])
    while shared[current] is not None:
        await retry(partial(shared[current], feature))
        shared[current] = next(shared[steps])


async def poll(feature: FeatureClient, what: str, is_done: Callable[[], Awaitable[bool]]) -> None:
    """Wait for background work of the leader. Only the final iteration reports a lack of progress."""
    for seconds in _POLL_SECONDS:
        if await is_done():
            return
        await feature.clock.sleep(seconds)
    await time_out(feature, what)


async def time_out(feature: FeatureClient, what: str) -> NoReturn:
    """Raise ``Indeterminate``. In a full database, it has the error that explains the delay."""
    await feature.expect_ok("put", partial(feature.client.put, f"g/{feature.kind}/space".encode(), b""))
    raise Indeterminate(f"timed out while waiting for {what}")


async def inspect_all(feature: FeatureClient, elements: str, limit: int, **fields: Any) -> list[Any]:
    """Return the repeated field ``elements`` of all pages of an ``InspectRequest`` with these fields."""
    found: list[Any] = []
    tokens = [""]
    while True:
        request = rpc.InspectRequest(limit=limit, after=tokens[-1], **fields)
        page = await retry(partial(expect, feature, "Inspect", request))
        feature.check(len(getattr(page, elements)) <= limit, f"a page has more than {limit} {elements}")
        found += getattr(page, elements)
        if not page.next:
            return found
        feature.check(page.next not in tokens, f"Inspect repeats the page token {page.next}")
        tokens.append(page.next)


async def export(feature: FeatureClient, machine: str) -> rpc.ExportResponse:
    """Return the merged responses of an ``Export``."""

    async def receive() -> rpc.ExportResponse:
        client, merged = feature.client, rpc.ExportResponse()
        with feature.clock.timeout(client.request_timeout):
            stream = (await client.connection()).start(f"/{_SERVICE.full_name}/Export", client.metadata)
            try:
                stream.send(rpc.ExportRequest(machine=machine).SerializeToString(), end=True)
                while (message := await stream.receive()) is not None:
                    merged.MergeFromString(message)
            finally:
                stream.cancel()
            return merged
        raise OutcomeUnknown(f"the export of {machine} timed out")

    try:
        found = await feature.expect_ok("Export", receive, key=machine)
    except Indeterminate:
        feature.client.rotate()  # unlike a unary call, a stream does not leave a member that fails
        raise
    feature.check_equal(f"the number of exported rows of {machine}", len(found.rows), found.row_count)
    return found
