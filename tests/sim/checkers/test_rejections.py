"""Neither a client nor a member may report a definite error for a write that can take effect."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from tercet.core import rpc_errors
from tercet.core.errors import Rejected, TercetError
from tercet.jepsen_like.workloads.features.machines.upgrades import Tally
from tercet.net.client.machines.calls import call_machine
from tercet.net.client.rpc.batcher import Target
from tercet.net.client.rpc.channel import GrpcChannel
from tercet.net.client.rpc.commands import CommandSender
from tercet.net.client.rpc.errors import ConnectionLost
from tercet.net.client.rpc.retry import RetryState
from tercet.net.replica.requests import Requests
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.faults.catalog import Fault
from tercet.sim.run import ClientContext, Setup, run_simulation


class _Writes:
    operations = 0

    async def client(self, context: ClientContext) -> None:
        async with context.client(request_timeout=2.0) as client:
            with suppress(TercetError):
                await client.put(b"key", b"value", idempotent=True)
            with suppress(TercetError):
                await call_machine(client, "tally.add", (), {})


async def _send_and_forget_attempt(self: CommandSender, *arguments: Any) -> object:
    command, text, number, sequence, *_ = arguments
    with suppress(ConnectionLost):
        await self._attempt(command, text, None, number, sequence)
    return await self._attempt(command, text, None, number, sequence)


@pytest.mark.costly
@pytest.mark.parametrize("planted", ["", "Put", "Call"])
def test_rejected_call_that_took_effect_is_detected(planted: str, monkeypatch: pytest.MonkeyPatch) -> None:
    unary, sent = GrpcChannel.unary, set[str]()

    async def lose_response_then_reject(self: GrpcChannel, path: str, *rest: Any) -> bytes:
        if path in sent:
            raise rpc_errors.TOO_MANY_REQUESTS.fresh()
        response = await unary(self, path, *rest)
        if path.endswith(("/Put", "/Call")):
            sent.add(path)
            raise ConnectionLost("the response was lost")
        return response

    monkeypatch.setattr(GrpcChannel, "unary", lose_response_then_reject)
    if planted == "Put":
        monkeypatch.setattr(RetryState, "check_definite", lambda *_: None)
    elif planted == "Call":
        monkeypatch.setattr(CommandSender, "_send", _send_and_forget_attempt)
    options = {"machines": (definition_of(Tally),)}
    result = run_simulation(
        Setup(1, _Writes(), nodes=1, clients=1, seconds=0.5, schedule=(), knobs={}, options=options)
    )
    found = [(one.property, one.detail.split()[0]) for one in result.violations]
    assert found == ([("definite rejection", planted)] if planted else [])


class _EqualQueries:
    operations = 0

    async def client(self, context: ClientContext) -> None:
        async with context.client(request_timeout=2.0) as client:
            await call_machine(client, Tally.add, (), {})  # waits until the class is active
            with pytest.raises(Rejected):
                await client.commands.call(Target("tally", "counted"), "[]", batch=False)
            await client.commands.query(Target("tally", "counted"), "[]")


@pytest.mark.costly
def test_retried_query_is_not_an_effect_of_an_equal_rejected_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader evaluates the retry of a query in an entry, like a command."""
    unary = GrpcChannel.unary
    errors = [rpc_errors.PERMISSION_DENIED.fresh(), ConnectionLost("the response was lost")]

    async def reject_then_lose(self: GrpcChannel, path: str, request: bytes, *rest: Any) -> bytes:
        if errors and path.endswith("/Call") and b"counted" in request:
            raise errors.pop(0)
        return await unary(self, path, request, *rest)

    monkeypatch.setattr(GrpcChannel, "unary", reject_then_lose)
    options = {"machines": (definition_of(Tally),)}
    result = run_simulation(
        Setup(1, _EqualQueries(), nodes=1, clients=1, seconds=0.5, schedule=(), knobs={}, options=options)
    )
    assert not errors
    assert result.violations == []


class _WriteToIsolatedLeader:
    operations = 0

    async def client(self, context: ClientContext) -> None:
        async with context.client(0, request_timeout=3.0) as client:
            await client.get(b"key")
            await context.world.clock.sleep(1.2)
            with suppress(TercetError):
                await client.put(b"key", b"value")


@pytest.mark.costly
def test_definite_error_for_an_appended_proposal_is_detected_although_it_never_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Requests, "_timeout_error", lambda *_, began: rpc_errors.NOT_PROPOSED)
    result = run_simulation(Setup(
        1, _WriteToIsolatedLeader(), seconds=3.0, clients=1, knobs={"limits.request_timeout": 1},
        schedule=(Fault(0, "move-leader", 0, ("n1",)), Fault(1000, "black-hole", 3000, ("n1",))),
    ))  # fmt: skip
    assert [(violation.property, violation.host) for violation in result.violations] == [
        ("reject only unsent proposals", "n1")
    ]
