"""A command runs at most once, ends by its timeout, and is ``Rejected`` only if it has not run."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from math import inf

import pytest
import trio
import trio.testing

import tercet
from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected, TercetError, Unavailable
from tercet.core.rpc_errors import (
    NO_LEADER,
    NOT_STARTED,
    PAUSED,
    PERMISSION_DENIED,
    TIMEOUT,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.machines_pb2 import CallFailure, CallRequest, CallResponse
from tercet.net.client.rpc.batcher import Target
from tercet.net.client.rpc.errors import (
    SessionExpired,
)
from tercet.net.client.rpc.retry import RETRY_SECONDS
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import RESPONSE_FULL

from tests.support.net.client.proxy import (
    Fault,
    Proxy,
    about,
    after,
    forward,
    hang,
    lose_response,
    proxied,
    refuse,
    respond,
    takes,
)


class Counter(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self) -> int:
        self.value += 1
        return self.value

    @tercet.command
    def clear(self) -> None:
        self.value = 0

    @tercet.query
    def read(self) -> int:
        return self.value


ADD = Target("counter", "add")
CLEAR = Target("counter", "clear")
READ = Target("counter", "read")
EXPIRED = respond(CallResponse(failure=CallFailure(cause=CallFailure.SESSION_EXPIRED)))
DROPPED = respond(CallResponse(failure=CallFailure(cause=CallFailure.RESULT_DROPPED)))

with_counter = proxied(machines=(definition_of(Counter),))
with_and_without_batches = pytest.mark.parametrize("batch", [True, False])


@pytest.fixture(autouse=True)
def no_hedge_of_a_healthy_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave each retry to ``CommandSender``."""
    monkeypatch.setattr("tercet.net.client.rpc.connection.LOST_AFTER_PROBES", 100)


def sent(proxy: Proxy, method: str = "Call") -> list[CallRequest]:
    return [CallRequest.FromString(request.messages[0]) for request in proxy.requests[method]]


@with_and_without_batches
@with_counter
async def test_retried_command_runs_once(proxy: Proxy, batch: bool) -> None:
    cases: list[tuple[list[Fault], str]] = [
        ([lose_response, lose_response], "abc"),
        ([lose_response, PERMISSION_DENIED], "abb"),
        ([NO_LEADER, NO_LEADER], "abc"),
        ([refuse, PAUSED], "abc"),
        ([NOT_STARTED, NOT_STARTED], "aaa"),
        ([EXPIRED], "aa"),
        ([NO_LEADER, EXPIRED], "abb"),
    ]
    for count, (faults, hosts) in enumerate(cases, 1):
        async with proxy.client() as client:
            proxy.inject("Call", *faults)
            assert await client.commands.call(ADD, "", batch=batch) == str(count), faults
            assert proxy.hosts("Call") == hosts
            assert len({call.session.id for call in sent(proxy)}) == (2 if EXPIRED in faults else 1)
            last = sent(proxy)[-1].session
            assert [last.first_pending] == last.sequences


@with_and_without_batches
@with_counter
async def test_command_whose_outcome_is_forgotten_is_not_repeated(proxy: Proxy, batch: bool) -> None:
    for faults, sessions in [([lose_response, EXPIRED], 2), ([lose_response, DROPPED], 1), ([DROPPED], 1)]:
        async with proxy.client() as client:
            proxy.inject("Call", *faults)
            with pytest.raises(SessionExpired):
                await client.commands.call(ADD, "", batch=batch)
            assert await client.commands.call(CLEAR, "", batch=batch) == "null"
            assert len(proxy.requests["OpenSession"]) == sessions


@with_and_without_batches
@with_counter
async def test_retries_end_in_time_with_an_error_that_covers_all_attempts(proxy: Proxy, batch: bool) -> None:
    cases: list[tuple[Fault, Fault, type[TercetError], float, float]] = [
        (PERMISSION_DENIED, forward, Rejected, 0, 0),
        (NO_LEADER, PERMISSION_DENIED, Rejected, 0, 0),
        (NO_LEADER, NO_LEADER, Unavailable, 1.9, 1.9),
        (NOT_STARTED, NOT_STARTED, Unavailable, 1, 1.5),
        (TIMEOUT, NO_LEADER, OutcomeUnknown, 1.9, 1.9),
        (TIMEOUT, TIMEOUT, OutcomeUnknown, 1.9, 1.9),
        (after(1, NO_LEADER), hang, OutcomeUnknown, 2, 2),
        (after(1.92, TIMEOUT), forward, OutcomeUnknown, 1.92, 1.92),
    ]
    await proxy.direct.commands.call(ADD, "")  # waits for the activation of the machine
    for first, later, kind, earliest, latest in cases:
        async with proxy.client(request_timeout=2) as client:
            proxy.inject("Call", first)
            proxy.always("Call", later)
            with takes(earliest, at_most=latest), pytest.raises(kind):
                await client.commands.call(ADD, "", batch=batch)
            assert len(proxy.requests["Call"]) < 15


@with_counter
async def test_command_that_was_not_processed_is_repeated_until_the_end(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("Call", after(4.8, refuse))
        assert await client.commands.call(ADD, "") == "1"


@with_and_without_batches
@with_counter
async def test_without_a_session_only_a_known_query_is_repeated(proxy: Proxy, batch: bool) -> None:
    async with proxy.client() as client:
        proxy.inject("Call", TIMEOUT, TIMEOUT)
        with pytest.raises(OutcomeUnknown):
            await client.commands.call(READ, "", batch=batch)
        assert await client.commands.query(READ, "", CallRequest(serializable=True)) == "0"
        assert sent(proxy)[-1].serializable
        assert not any(call.HasField("session") for call in sent(proxy))


@with_counter
async def test_concurrent_commands_share_a_session_and_if_allowed_a_batch(proxy: Proxy) -> None:
    for batches, batch in [(True, True), (True, False), (False, True)]:
        async with proxy.client() as client, trio.open_nursery() as nursery:
            client.batches &= batches
            for command in [ADD, CLEAR] * 3:
                nursery.start_soon(partial(client.commands.call, command, "", batch=batch))
        assert len(proxy.requests["OpenSession"]) == 1
        assert bool(proxy.requests["CallMany"]) == (batches and batch)


@with_counter
async def test_command_that_is_too_large_for_a_batch_is_sent_alone(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.client.rpc.batcher.BYTES_MAX", 1)
    async with proxy.client() as client:
        assert await client.commands.call(ADD, "[]") == "1"
        started_at = trio.current_time()
        assert await client.commands.call(ADD, "[]") == "2"
        assert trio.current_time() - started_at < RETRY_SECONDS / 2


@with_counter
async def test_command_announces_the_earlier_deadline_and_is_not_sent_after_it(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=2.01) as client:
        await client.commands.call(ADD, "")
        for seconds in (1, 0):
            with trio.move_on_after(seconds):
                await client.commands.call(ADD, "")
        assert [request.timeout for request in proxy.requests["Call"][1:]] == [1]
        proxy.inject("Call", hang)
        with takes(2.01), pytest.raises(OutcomeUnknown):
            await client.commands.call(ADD, "")


@with_counter
async def test_retry_after_a_postponed_deadline_remembers_an_unknown_outcome(proxy: Proxy) -> None:
    async def postpone(scope: trio.CancelScope) -> None:
        await trio.sleep(0.5)
        scope.deadline = inf

    for error, expectation in [(NOT_STARTED, nullcontext()), (TIMEOUT, pytest.raises(SessionExpired))]:
        async with proxy.client() as client:
            proxy.inject("Call", after(0.7, error), EXPIRED)
            with takes(1), expectation, trio.move_on_after(1) as scope:
                proxy.nursery.start_soon(postpone, scope)
                await client.commands.call(ADD, "")
            assert set(proxy.hosts("Call")) == {"a"}
    async with proxy.client() as client:  # a call without a session is not repeated
        proxy.inject("Call", after(0.7, TIMEOUT))
        with pytest.raises(OutcomeUnknown), trio.move_on_after(1) as scope:
            proxy.nursery.start_soon(postpone, scope)
            await client.commands.call(READ, "")


@with_counter
async def test_late_expiry_keeps_the_new_session_and_the_deadline(proxy: Proxy) -> None:
    async def replace_session() -> None:
        await trio.sleep(0.5)
        await client.commands.call(ADD, "")

    async with proxy.client(request_timeout=2) as client:
        await client.commands.call(ADD, "")
        proxy.inject("Call", after(1, EXPIRED), EXPIRED, forward, hang)
        proxy.nursery.start_soon(replace_session)
        with takes(2), pytest.raises(OutcomeUnknown):
            await client.commands.call(ADD, "")
        assert len(proxy.requests["OpenSession"]) == 2


@with_counter
async def test_command_that_waits_during_an_expiry_gets_a_session(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.client.rpc.commands.CALLS_MAX", 1)
    async with proxy.client() as client:
        proxy.inject("Call", after(0.5, EXPIRED))
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(client.commands.call, ADD, "")
        assert proxy.times("Call") == about([0, 0.5, 0.5, 0.5])
        assert all(call.session.id for call in sent(proxy))
        assert await client.commands.query(READ, "") == "3"
    async with proxy.client() as client, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(client.commands.call, READ, "")
    assert len(proxy.requests["OpenSession"]) == 1


@with_counter
async def test_opening_of_a_session_is_retried_and_counts_toward_the_timeout(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=2) as client:
        proxy.inject("OpenSession", NO_LEADER, NOT_STARTED, TIMEOUT, after(1))
        proxy.inject("Call", hang)
        with takes(2), pytest.raises(OutcomeUnknown):
            await client.commands.call(ADD, "")


@with_counter
async def test_command_without_a_session_is_rejected_with_the_cause(proxy: Proxy) -> None:
    for error, seconds in [
        (TIMEOUT, 2),
        (NO_LEADER, 2),
        (rpc_errors.TOO_MANY_REQUESTS, 0),
        (PERMISSION_DENIED, 0),
    ]:
        async with proxy.client(request_timeout=2) as client:
            proxy.always("OpenSession", error)
            with takes(seconds), pytest.raises(Rejected, match=error.message):
                await client.commands.call(ADD, "")
            assert not proxy.requests["Call"]
            assert len(proxy.requests["OpenSession"]) < 15


@with_counter
async def test_request_for_a_session_reports_whether_the_call_has_a_key(proxy: Proxy) -> None:
    for key in ("", "k"):
        async with proxy.client() as client:
            await client.commands.call(ADD, "", CallRequest(idempotency_key=key), batch=False)
            assert bool(sent(proxy, "OpenSession")[0].idempotency_key) == bool(key)
            assert sent(proxy)[0].idempotency_key == key


@with_counter
async def test_hedge_of_a_command_goes_to_a_member_with_a_leader(proxy: Proxy) -> None:
    cases: list[tuple[Fault, str, float]] = [
        (NO_LEADER, "ac", 2),
        (hang, "ac", 4),
        (PERMISSION_DENIED, "ab", 2),
    ]
    await proxy.direct.commands.call(ADD, "")  # waits for the activation of the machine
    for fault, hosts, seconds in cases:
        async with proxy.client() as client:
            proxy.inject("Call", hang)
            proxy.inject("MemberList", hang, fault)
            with takes(seconds):
                await client.commands.call(ADD, "")
            assert proxy.hosts("Call") == hosts
            assert rpc.MemberListRequest.FromString(proxy.requests["MemberList"][-1].messages[0]).linearizable


with_either_copy = pytest.mark.parametrize("responding_copy", ["first", "hedge"])


async def respond_to_one_copy(proxy: Proxy, responding_copy: str, response: Fault) -> None:
    """Make the client hedge its next command, and leave the other copy without a response."""
    await proxy.direct.commands.call(CLEAR, "")  # waits for the activation of the machine
    proxy.inject("MemberList", hang)
    if responding_copy == "first":
        proxy.inject("Call", after(3, response), hang)
    else:
        proxy.inject("Call", hang, response)


@with_either_copy
@with_and_without_batches
@with_counter
async def test_hedged_command_is_not_repeated_in_a_new_session(
    proxy: Proxy, responding_copy: str, batch: bool
) -> None:
    async with proxy.client() as client:
        await respond_to_one_copy(proxy, responding_copy, EXPIRED)
        with pytest.raises(SessionExpired):
            await client.commands.call(ADD, "", batch=batch)
        assert proxy.hosts("Call") == "ab"


@with_either_copy
@pytest.mark.parametrize("reason", [NOT_STARTED.message, RESPONSE_FULL.message], ids=["late", "full"])
@with_counter
async def test_command_that_one_copy_has_skipped_is_retried_and_never_rejected(
    proxy: Proxy, responding_copy: str, reason: str
) -> None:
    skipped = respond(CallResponse(failure=CallFailure(code=NOT_STARTED.code, message=reason)))
    async with proxy.client() as client:
        await respond_to_one_copy(proxy, responding_copy, skipped)
        assert await client.commands.call(ADD, "") == "1"
        first, hedge, retry = sent(proxy)
        assert first.session == hedge.session == retry.session
    async with proxy.client() as client:
        await respond_to_one_copy(proxy, responding_copy, skipped)
        proxy.always("Call", PERMISSION_DENIED)
        with pytest.raises(OutcomeUnknown):
            await client.commands.call(ADD, "")


@with_counter
async def test_failure_that_the_session_stores_holds_for_both_copies(proxy: Proxy) -> None:
    no_space = CallFailure(code=rpc_errors.NO_SPACE.code, message=rpc_errors.NO_SPACE.message)
    async with proxy.client() as client:
        await respond_to_one_copy(proxy, "hedge", respond(CallResponse(failure=no_space)))
        assert await client.commands.call(ADD, "") == no_space


@pytest.mark.parametrize("options", [None, CallRequest(idempotency_key="k")], ids=["plain", "options"])
@with_counter
async def test_rejected_hedge_leaves_each_outcome_of_its_batch_unknown(
    proxy: Proxy, options: CallRequest | None
) -> None:
    async def call(command: Target) -> None:
        with pytest.raises(OutcomeUnknown):
            await client.commands.call(command, "", options)

    async with proxy.client() as client, trio.open_nursery() as nursery:
        await client.commands.call(ADD, "")
        proxy.inject("Call", after(0.1))
        proxy.inject("CallMany", hang)
        proxy.always("Call", PERMISSION_DENIED)
        proxy.always("CallMany", PERMISSION_DENIED)
        nursery.start_soon(client.commands.call, ADD, "")  # the batch forms behind this call
        await trio.sleep(0.01)
        nursery.start_soon(call, ADD)
        nursery.start_soon(call, CLEAR)
        await trio.sleep(0.2)
        proxy.links[0].silence(10)
    assert proxy.hosts("CallMany").startswith("ab")
