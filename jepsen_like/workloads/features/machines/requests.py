"""Helpers that send requests to the Machines service, and record them in the history.

``feature`` is a workload's client. Like its ``expect_ok``, these functions raise ``Indeterminate`` if an
outcome is unknown, which ends the workload's iteration without failing the run. They raise ``Anomaly`` if a
response is wrong. ``feature.recorder.shared`` is a dict that all clients share for the whole run.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, TypeAlias, TypeVar

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto.rpc_pb2 import AuthStatusRequest
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.declare import Method
from tercet.net.statemachine.errors import NOT_ANNOUNCED
from tercet.sim.faults.operator import call_unary

from ..auth.model import AuthStatus
from ..base import Anomaly, FeatureClient, Indeterminate, retry_if_unknown

T = TypeVar("T")
#: An idempotent part of an iteration.
Step: TypeAlias = Callable[[FeatureClient], Awaitable[object]]

#: Separates the iterations in the sequence of steps for ``run_resumable_steps``.
END_OF_ITERATION: Final = None
#: A workload stores this key in ``Recorder.shared`` before it calls ``ResetTime``.
TIME_WAS_RESET: Final = "g/machines/time-was-reset"
_POLL_PAUSES_SECONDS: Final = (0.03, 0.1, 0.2, 0.4, 0.8)  # one for each round of polling
_SERVICE: Final = rpc.DESCRIPTOR.services_by_name["Machines"]


def weighted_choice(rng: Random, weights: Mapping[T, float]) -> T:
    """Return a random key of ``weights``, with a probability in proportion to its value."""
    (choice,) = rng.choices(list(weights), list(weights.values()))
    return choice


def unique_number(feature: FeatureClient) -> int:
    """Return a number that is higher than any that this function has returned to any client of the run."""
    return feature.recorder.unique_number(feature.context.now())


def was_time_reset(feature: FeatureClient) -> bool:
    """Return whether any workload has called ``ResetTime``, so that the replicated time may go back."""
    return TIME_WAS_RESET in feature.recorder.shared


async def auth_status(feature: FeatureClient) -> AuthStatus:
    """Return the cluster's current state of authentication."""
    attempt = partial(call_unary, feature.client, "Auth/AuthStatus", AuthStatusRequest())
    status = await feature.expect_ok("AuthStatus", attempt)
    return AuthStatus(status.enabled, status.authRevision)


async def call(feature: FeatureClient, method: Method[..., T], *arguments: Any) -> T:
    """Call a state machine's command or query that must succeed, and return its result.

    Raises:
        Anomaly: The cluster has rejected the call.
        Indeterminate: The outcome is unknown.
    """
    attempt = partial(feature.db.call, method, *arguments)
    result: T = await feature.expect_ok(method.name, attempt)
    return result


async def send_allowing_rejection(
    feature: FeatureClient, method: str, request: Any, client: RpcClient | None = None
) -> Any:
    """Send a request once. Return its response, or the ``RpcError`` with which the cluster has rejected it.

    Args:
        method: The name of a unary method of the Machines service, such as "Inspect".
        client: The client to use instead of the workload's own.

    Raises:
        Indeterminate: The outcome is unknown, or the cluster is not ready to serve state machines.
    """
    response_class_name = _SERVICE.methods_by_name[method].output_type.name
    response_class = getattr(rpc, response_class_name)
    sender = client or feature.client
    attempt = partial(sender.call, f"/{_SERVICE.full_name}/{method}", request, response_class.FromString)
    response = await feature.request(method, attempt, client=client)
    # The cluster rejects even valid requests until its members have announced which classes they run.
    if isinstance(response, RpcError) and NOT_ANNOUNCED in response.message:
        raise Indeterminate(response.message)
    return response


async def expect_ok(feature: FeatureClient, method: str, request: Any) -> Any:
    """Send a request once, and return its response. Raise ``Anomaly`` if the cluster rejects it."""
    return await expect_status(feature, method, request, Status.OK)


async def expect_status(feature: FeatureClient, method: str, request: Any, status: Status) -> Any:
    """Send a request once, and return its response or error. Raise ``Anomaly`` if it has another status."""
    response = await send_allowing_rejection(feature, method, request)
    # Count the check here instead of calling ``feature.check``, which would need the costly text every time.
    feature.checked += 1
    actual_status = response.code if isinstance(response, RpcError) else Status.OK
    if actual_status != status:
        text = f"{method}({request!s:.300}) should have the status {status.name}: {response!s:.300}"
        # Protobuf prints each field on a line of its own.
        single_line = " ".join(text.split())
        raise Anomaly(single_line, feature.last_call)
    return response


@dataclass
class _StepCursor:
    """A workload's position in its endless sequence of steps."""

    upcoming: Iterator[Step | None]
    unfinished: Step | None = None  # the step that has begun but not completed


async def run_resumable_steps(
    feature: FeatureClient, all_steps: Callable[[Random], Iterator[Step | None]]
) -> None:
    """Run a workload's idempotent steps in order, up to the next ``END_OF_ITERATION``.

    If a step raises or the client is killed, the next call of this function begins with that step again.

    Args:
        all_steps: Returns the endless sequence of steps. It is called once per run.
    """
    cursor = _shared_cursor(feature, all_steps)
    while True:
        step = cursor.unfinished or next(cursor.upcoming)
        if step is END_OF_ITERATION:
            return
        cursor.unfinished = step
        await retry_if_unknown(partial(step, feature))
        cursor.unfinished = None


def _shared_cursor(
    feature: FeatureClient, all_steps: Callable[[Random], Iterator[Step | None]]
) -> _StepCursor:
    """Return this workload's position in its steps. The first call creates it at the start of ``all_steps``.

    The cursor is kept in the run's shared state, so that it survives a restart of this client.
    """
    shared = feature.recorder.shared
    key = f"g/{feature.kind}/steps"
    if key not in shared:
        own_rng = Random(feature.rng.random())  # the steps may outlive this client and its ``rng``
        shared[key] = _StepCursor(upcoming=all_steps(own_rng))
    cursor: _StepCursor = shared[key]
    return cursor


def poll_until_timeout(feature: FeatureClient, *, waiting_for: str) -> AsyncIterator[None]:
    """Return an iterator that repeats the body of an ``async for`` loop at growing intervals.

    Such a loop waits for background work of the leader. Its body returns or breaks once the work is done.

    Args:
        waiting_for: Describes that work in the message of a timeout.

    Raises:
        Indeterminate: The body has not left the loop after the last round. That fails the run only in the
            final iteration, which has no faults.
    """
    return _Poller(feature, waiting_for)


class _Poller(AsyncIterator[None]):
    """An iterator that pauses between its rounds. Unlike a generator, it needs no cleanup after a break."""

    def __init__(self, feature: FeatureClient, waiting_for: str) -> None:
        self._feature = feature
        self._waiting_for = waiting_for  # for the message of a timeout
        self._rounds_begun = 0

    async def __anext__(self) -> None:
        """Wait until the loop's body should run again. The first round begins immediately.

        Each round is followed by the next of ``_POLL_PAUSES_SECONDS``. The last pause ends in a timeout,
        which raises ``Indeterminate``.
        """
        if self._rounds_begun > 0:
            await self._feature.clock.sleep(_POLL_PAUSES_SECONDS[self._rounds_begun - 1])
        if self._rounds_begun == len(_POLL_PAUSES_SECONDS):
            await raise_timeout(self._feature, waiting_for=self._waiting_for)
        self._rounds_begun += 1


async def raise_timeout(feature: FeatureClient, *, waiting_for: str) -> NoReturn:
    """Raise ``Indeterminate`` for a wait that has timed out. If the database is full, its cause says so.

    After all faults have healed, a timeout fails the run, unless its cause is a full database. That is
    a valid excuse, because a full database stops the leader's background work.
    """
    # If the database is full, this write raises ``Indeterminate`` from a ``DatabaseFull``.
    probe_key = f"g/{feature.kind}/space".encode()
    await feature.expect_ok("put", partial(feature.client.put, probe_key, b""))
    raise Indeterminate(f"timed out while waiting for {waiting_for}")


async def inspect_all_pages(
    feature: FeatureClient, elements: str, *, page_size: int, **fields: Any
) -> list[Any]:
    """Request all pages of an ``Inspect``, check the pagination, and return the elements of all pages.

    Args:
        elements: The name of the repeated field of the responses to collect, such as "timers".
        page_size: The number of elements to request per page.
        fields: The other fields of the ``InspectRequest``, such as ``machine``.
    """
    collected: list[Any] = []
    token = ""  # requests the first page; each response has the token of the next one
    used_tokens = set()
    while True:
        request = rpc.InspectRequest(limit=page_size, after=token, **fields)
        page = await retry_if_unknown(partial(expect_ok, feature, "Inspect", request))
        page_elements = getattr(page, elements)
        feature.check(len(page_elements) <= page_size, f"a page has more than {page_size} {elements}")
        collected += page_elements
        used_tokens.add(token)
        token = page.next
        if not token:  # this was the last page
            return collected
        feature.check(token not in used_tokens, f"Inspect repeats the page token {token}")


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
        # The member may be down or cut off. After a failed unary call, the client switches to another member
        # by itself. ``_receive_export`` uses the connection directly, so the switch must be made here.
        feature.client.rotate()
        raise
    feature.check_equal(f"the number of exported rows of {machine}", len(exported.rows), exported.row_count)
    return exported
