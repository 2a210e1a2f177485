"""Recorded requests to the Machines service. All functions raise like ``FeatureClient.expect_ok``.

``feature`` is a workload's client, which records each request in the history. A function raises
``Indeterminate`` if an outcome is unknown, which ends the workload's iteration without failing the run. It
raises ``Anomaly`` if a response is wrong. ``feature.recorder.shared`` is a dict that lasts for the whole run.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, NoReturn, TypeAlias, TypeVar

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
    "TIME_WAS_RESET",
    "AuthStatus",
    "Step",
    "auth_status",
    "call",
    "expect",
    "export",
    "inspect_all",
    "polling_rounds",
    "retry",
    "run_steps",
    "send",
    "time_out",
    "unique_number",
    "weighted_choice",
]

T = TypeVar("T")
#: An idempotent part of an iteration.
Step: TypeAlias = Callable[[FeatureClient], Awaitable[object]]

#: A key of ``Recorder.shared``. Once it exists, the replicated time may go back at any moment.
TIME_WAS_RESET: Final = "g/machines/time-was-reset"
_ATTEMPTS: Final = 3
_POLL_SECONDS: Final = (0.03, 0.1, 0.2, 0.4, 0.8)
_SERVICE: Final = rpc.DESCRIPTOR.services_by_name["Machines"]


class AuthStatus(NamedTuple):
    """The state of authentication. No value recurs after a change, so equal values prove there was none."""

    is_enabled: bool
    revision: int


def weighted_choice(rng: Random, weights: Mapping[T, float]) -> T:
    """Return a random key of ``weights``, with a probability in proportion to its value."""
    (choice,) = rng.choices(list(weights), list(weights.values()))
    return choice


def unique_number(feature: FeatureClient) -> int:
    """Return a number above all earlier ones, also those of other and of killed clients."""
    return feature.recorder.time(feature.context.now())


async def auth_status(feature: FeatureClient) -> AuthStatus:
    """Return the cluster's current state of authentication."""
    attempt = partial(call_unary, feature.client, "Auth/AuthStatus", AuthStatusRequest())
    status = await feature.expect_ok("AuthStatus", attempt)
    return AuthStatus(status.enabled, status.authRevision)


async def call(feature: FeatureClient, method: Method[..., T], *arguments: Any) -> T:
    """Call a command or a query that must succeed."""
    attempt = partial(feature.db.call, method, *arguments)
    result: T = await feature.expect_ok(method.name, attempt)
    return result


async def send(feature: FeatureClient, method: str, request: Any, client: RpcClient | None = None) -> Any:
    """Send one attempt of a unary RPC. Return its response or its definite ``RpcError``.

    Args:
        method: The name of a method of the Machines service, such as "Inspect".
        client: The client to use instead of the workload's own.
    """
    # The service's protobuf descriptor names the class of the response.
    response_class = getattr(rpc, _SERVICE.methods_by_name[method].output_type.name)
    sender = client or feature.client
    attempt = partial(sender.call, f"/{_SERVICE.full_name}/{method}", request, response_class.FromString)
    response = await feature.request(method, attempt, client=client)
    # Until the members have announced their state machines, this rejection says nothing about the request.
    if isinstance(response, RpcError) and NOT_ANNOUNCED in response.message:
        raise Indeterminate(response.message)
    return response


async def expect(feature: FeatureClient, method: str, request: Any, status: Status = Status.OK) -> Any:
    """Like ``send``, but raise ``Anomaly`` unless the response has the given status."""
    response = await send(feature, method, request)
    # Count the check, as ``feature.check`` would. This avoids formatting the messages unless it fails.
    feature.checked += 1
    actual_status = response.code if isinstance(response, RpcError) else Status.OK
    if actual_status != status:
        text = f"{method}({request!s:.300}) should have the status {status.name}: {response!s:.300}"
        # Protobuf prints each field on a line of its own.
        single_line = " ".join(text.split())
        raise Anomaly(single_line, feature.last_call)
    return response


async def retry(attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent action a few times while its outcome is unknown."""
    for _ in range(_ATTEMPTS - 1):
        with suppress(Indeterminate):
            return await attempt()
    return await attempt()


async def run_steps(feature: FeatureClient, all_steps: Callable[[Random], Iterator[Step | None]]) -> None:
    """Run one iteration of a workload that is a sequence of idempotent steps.

    The position in the sequence outlives the client. If a step does not finish, the next call begins with
    that step, also after a restart.

    Args:
        all_steps: Returns the endless sequence, in which None ends each iteration. It is called once per run.
    """
    shared = feature.recorder.shared
    steps_key = f"g/{feature.kind}/steps"
    current_key = f"g/{feature.kind}/step"
    if steps_key not in shared:
        # The sequence gets its own random generator, because it may outlive this client.
        shared[steps_key] = all_steps(Random(feature.rng.random()))
    steps = shared[steps_key]
    if shared.get(current_key) is None:  # the previous iteration has finished
        shared[current_key] = next(steps)
    while shared[current_key] is not None:
        # If this raises, the step remains the current one.
        await retry(partial(shared[current_key], feature))
        shared[current_key] = next(steps)


def polling_rounds(feature: FeatureClient, what: str) -> AsyncIterator[None]:
    """Wait for background work of the leader, by repeating an ``async for`` loop at growing intervals.

    The body of the loop returns or breaks once the work is done.

    Raises:
        Indeterminate: It never did. That fails the run only in the final iteration, which has no faults.
    """
    return _PollingRounds(feature, what)


class _PollingRounds(AsyncIterator[None]):
    """An iterator that pauses between its rounds. Unlike a generator, it needs no cleanup after a break."""

    def __init__(self, feature: FeatureClient, what: str) -> None:
        self._feature = feature
        self._what = what  # describes what the loop waits for
        self._rounds = 0  # the number of rounds that have begun

    async def __anext__(self) -> None:
        """Pause, except before the first round. After the last pause, raise ``Indeterminate``."""
        if self._rounds > 0:
            await self._feature.clock.sleep(_POLL_SECONDS[self._rounds - 1])
        if self._rounds == len(_POLL_SECONDS):
            await time_out(self._feature, self._what)
        self._rounds += 1


async def time_out(feature: FeatureClient, what: str) -> NoReturn:
    """Give up waiting for ``what`` by raising ``Indeterminate``.

    A full database is a legal reason for the delay. So this first writes a key, which raises with the
    database's own error in that case.
    """
    await feature.expect_ok("put", partial(feature.client.put, f"g/{feature.kind}/space".encode(), b""))
    raise Indeterminate(f"timed out while waiting for {what}")


async def inspect_all(feature: FeatureClient, elements: str, limit: int, **fields: Any) -> list[Any]:
    """Request all pages of an ``Inspect``, and return their elements.

    Args:
        elements: The repeated field of the responses to collect, such as "timers".
        limit: The page size.
        fields: The other fields of the ``InspectRequest``.
    """
    collected: list[Any] = []
    # Each response has the token of the next page, or "" after the last. The first page needs none.
    page_tokens = [""]
    while True:
        request = rpc.InspectRequest(limit=limit, after=page_tokens[-1], **fields)
        page = await retry(partial(expect, feature, "Inspect", request))
        page_elements = getattr(page, elements)
        feature.check(len(page_elements) <= limit, f"a page has more than {limit} {elements}")
        collected += page_elements
        if not page.next:
            return collected
        feature.check(page.next not in page_tokens, f"Inspect repeats the page token {page.next}")
        page_tokens.append(page.next)


async def _receive_export(feature: FeatureClient, machine: str) -> rpc.ExportResponse:
    """Make one attempt of the streaming RPC ``Export``, and merge its responses."""
    client = feature.client
    merged = rpc.ExportResponse()
    # The client has no method for this stream, so this uses the connection, and needs its own timeout.
    with feature.clock.timeout(client.request_timeout):
        connection = await client.connection()
        stream = connection.start(f"/{_SERVICE.full_name}/Export", client.metadata)
        try:
            stream.send(rpc.ExportRequest(machine=machine).SerializeToString(), end=True)
            while (message := await stream.receive()) is not None:
                # Merging protobuf messages concatenates their rows.
                merged.MergeFromString(message)
        finally:
            stream.cancel()
        return merged
    # Only the timeout leaves the block above without a result.
    raise OutcomeUnknown(f"the export of {machine} timed out")


async def export(feature: FeatureClient, machine: str) -> rpc.ExportResponse:
    """Export a state machine, and check that the number of rows is as announced."""
    try:
        exported = await feature.expect_ok("Export", partial(_receive_export, feature, machine), key=machine)
    except Indeterminate:
        # Switch to another member for the next attempt. A unary call would do that by itself.
        feature.client.rotate()
        raise
    feature.check_equal(f"the number of exported rows of {machine}", len(exported.rows), exported.row_count)
    return exported
