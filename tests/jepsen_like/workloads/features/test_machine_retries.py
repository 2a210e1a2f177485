"""The checks of retried commands tell the limits of a session from those of an idempotency key."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto.machines_pb2 import CallFailure
from tercet.jepsen_like.history.format import Header
from tercet.jepsen_like.real.load import RealClientContext
from tercet.jepsen_like.workloads.features.base import Anomaly, FeatureClient
from tercet.jepsen_like.workloads.features.machines import retries
from tercet.jepsen_like.workloads.features.machines.requests import auth_status
from tercet.jepsen_like.workloads.recorder import Recorder
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.calls import idempotency, sessions
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.client.proxy import Proxy, Request, proxied

with_gate = proxied(machines=(definition_of(retries.Gate),))


async def start_feature(client: RpcClient) -> FeatureClient:
    context: Any = RealClientContext(lambda: (), 0, 1, trio.Event())
    context.world = client.world
    context.now = lambda: round(trio.current_time() * 1e9)
    feature = FeatureClient("machine-calls", Recorder(Header()), context, client)
    await feature.db.call(retries.Gate.time)  # waits for the activation of the machine
    return feature


async def apply_without_response(request: Request) -> None:
    await request.forward(lambda response: None)
    await trio.sleep_forever()


@pytest.mark.parametrize("limit", ["IDLE_SECONDS", "RESULT_BYTES_MAX"])
@with_gate
async def test_hedged_call_that_its_session_has_forgotten_is_no_anomaly(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(sessions, limit, 1)
    async with proxy.client() as client:
        feature = await start_feature(client)
        calls = retries._CallsWithIdempotencyKeys(feature, await auth_status(feature), count=1)
        proxy.requests.clear()
        proxy.inject("Call", apply_without_response)
        await calls.send_random_calls(count=1)
        first, hedge, _repetition = proxy.requests["Call"]
        assert hedge.messages == first.messages


@with_gate
async def test_key_that_loses_its_outcome_is_an_anomaly(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "ROW_BYTES_MAX", 1)  # the check reads the limit from ``sessions``
    feature = await start_feature(proxy.direct)
    calls = retries._CallsWithIdempotencyKeys(feature, await auth_status(feature), count=1)
    with pytest.raises(Anomaly, match="has lost its outcome below its limits"):
        await calls.send_random_calls(count=2)


@with_gate
async def test_hedged_batch_of_an_expired_session_is_no_anomaly(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "IDLE_SECONDS", 1)
    async with proxy.client() as client:
        session = await retries._open_session(await start_feature(client))
        proxy.inject("CallMany", apply_without_response)
        await session._send_batch(first_pending=0, sequences=[0])
        assert len(proxy.requests["CallMany"]) == 2


@pytest.mark.parametrize("cause", ["SESSION_EXPIRED", "RESULT_DROPPED"])
def test_expiry_is_recognized_without_its_message(cause: str) -> None:
    sent = CallFailure(code=Status.ABORTED, cause=CallFailure.Cause.Value(cause), message="reworded")
    assert retries._is_expiry(sent) == (cause == "SESSION_EXPIRED")
