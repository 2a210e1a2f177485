"""Where and when ``RpcClient`` dials and retries, and which error it reports."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from math import inf

import pytest
import trio
import trio.testing

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected, TercetError, Unavailable
from tercet.core.rpc_errors import (
    INVALID_AUTH_TOKEN,
    NO_LEADER,
    NOT_STARTED,
    PERMISSION_DENIED,
    TIMEOUT,
    RpcError,
    RpcRejected,
    Status,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import open_client
from tercet.net.client.rpc.connection import KeepaliveParams
from tercet.net.client.rpc.errors import (
    NotProcessed,
    RequestTimedOut,
    Unreachable,
)
from tercet.net.client.rpc.retry import RETRY_SECONDS, RETRY_SECONDS_MAX
from tercet.net.client.rpc.values import Put
from tercet.net.common.quorum_advice import LOST_QUORUM_ADVICE
from tercet.net.real.client_world import client_world

from tests.support.net.client.proxy import (
    Fault,
    Proxy,
    about,
    after,
    end_without_response,
    forward,
    hang,
    lose_response,
    proxied,
    refuse,
    respond,
    takes,
    urls,
)
from tests.support.net.membership import LOGIN, enable_auth

UNIMPLEMENTED = RpcRejected(Status.UNIMPLEMENTED, "unknown method")


@pytest.fixture
def window_of_one_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.net.client.rpc.window.CALLS_MAX", 1)


# Calls.


@proxied()
async def test_only_reads_and_logins_are_repeated_after_an_unknown_outcome(proxy: Proxy) -> None:
    async with proxy.client(login=LOGIN) as client:
        reads: dict[str, Callable[[], Awaitable[object]]] = {
            "Range": partial(client.get, b"k"),
            "RangeStream": partial(client.get, b"k", range_end=b"l"),
            "Status": client.status,
            "MemberList": client.members,
            "LeaseLeases": client.leases,
            "LeaseTimeToLive": partial(client.lease_time_to_live, 1),
            "Authenticate": client.log_in,
        }
        writes: dict[str, Callable[[], Awaitable[object]]] = {
            "Put": partial(client.put, b"k", b""),
            "DeleteRange": partial(client.delete, b"k"),
            "Txn": partial(client.txn, (), [Put(b"k")]),
            "Compact": partial(client.compact, 1),
            "LeaseGrant": partial(client.lease_grant, 5),
            "LeaseRevoke": partial(client.lease_revoke, 1),
            "MemberAdd": partial(client.add_member, urls("d")),
            "MemberPromote": partial(client.promote_member, 1),
            "MemberUpdate": partial(client.update_member, 1, urls("d")),
            "MemberRemove": partial(client.remove_member, 1),
        }
        for method, call in (reads | writes).items():
            proxy.inject(method, TIMEOUT, PERMISSION_DENIED)
            with pytest.raises(RpcError) as raised:
                await call()
            assert raised.value == (PERMISSION_DENIED if method in reads else TIMEOUT), method
    # No option is on by default.
    for method, request in {
        "Range": rpc.RangeRequest(key=b"k"),
        "MemberList": rpc.MemberListRequest(),
        "LeaseTimeToLive": rpc.LeaseTimeToLiveRequest(ID=1),
        "Put": rpc.PutRequest(key=b"k"),
        "DeleteRange": rpc.DeleteRangeRequest(key=b"k"),
        "Compact": rpc.CompactionRequest(revision=1),
        "LeaseGrant": rpc.LeaseGrantRequest(TTL=5),
        "MemberAdd": rpc.MemberAddRequest(peerURLs=urls("d")),
    }.items():
        assert proxy.requests[method][0].messages == [request.SerializeToString()]


@proxied()
async def test_rejected_retry_of_an_applied_write_has_an_unknown_outcome(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("Put", lose_response, PERMISSION_DENIED)
        with pytest.raises(OutcomeUnknown):
            await client.put(b"k", b"", idempotent=True)
        assert await proxy.next_host(client) == "b"


@proxied()
async def test_reads_fall_back_to_range_only_if_range_stream_is_missing(proxy: Proxy) -> None:
    async with proxy.client() as client:
        await client.put(b"k", b"")
        proxy.inject("RangeStream", PERMISSION_DENIED, UNIMPLEMENTED)
        with pytest.raises(Rejected):
            await client.get(b"a", range_end=b"z")
        for _ in range(2):
            assert (await client.get(b"a", range_end=b"z")).count == 1
        assert proxy.hosts("RangeStream") == proxy.hosts("Range") == "aa"


@proxied()
async def test_only_a_range_stream_may_have_several_messages(proxy: Proxy) -> None:
    async with proxy.client() as client:
        part = rpc.RangeStreamResponse()
        part.range_response.kvs.add(key=b"k")
        proxy.inject("RangeStream", respond(part, part))
        assert len((await client.get(b"a", range_end=b"z")).kvs) == 2
        proxy.inject("Put", end_without_response)
        with pytest.raises(OutcomeUnknown):
            await client.put(b"k", b"")


@proxied()
async def test_response_above_the_receive_limit_fails(proxy: Proxy) -> None:
    async with proxy.client() as client:
        client.receive_limit = 100
        await client.put(b"k", bytes(100))
        with pytest.raises(OutcomeUnknown):
            await client.get(b"k")


@proxied()
async def test_cancelled_caller_sends_nothing(proxy: Proxy) -> None:
    async with proxy.client() as client:
        await client.connection()
        calls: list[Callable[[], Awaitable[object]]] = [partial(client.put, b"k", b""), client.connection]
        for call in calls:
            with trio.CancelScope() as scope:
                scope.cancel()
                await call()
            assert scope.cancelled_caught
        assert not proxy.requests


@proxied()
async def test_pauses_between_attempts_grow_until_the_timeout(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.always("Put", refuse)
        with takes(5), pytest.raises(NotProcessed):
            await client.put(b"k", b"")
        assert proxy.hosts("Put").startswith("abcabc")
        pauses = [later - earlier for earlier, later in pairwise(proxy.times("Put"))]
        assert pauses[0] <= RETRY_SECONDS
        assert all(RETRY_SECONDS_MAX / 2 <= pause <= RETRY_SECONDS_MAX for pause in pauses[4:])


@proxied()
async def test_timeout_leaves_a_member_only_if_it_had_half_of_the_time(proxy: Proxy) -> None:
    for delay, next_host in [(0.8, "c"), (1.2, "b")]:
        async with proxy.client() as client:
            proxy.inject("Put", after(delay, refuse), hang)
            with takes(2), pytest.raises(RequestTimedOut):
                await client.put(b"k", b"", timeout=2)
            assert [request.timeout for request in proxy.requests["Put"]] == about([2, 2 - delay])
            assert await proxy.next_host(client) == next_host


@proxied()
async def test_timeout_soon_after_a_slow_success_keeps_the_member(proxy: Proxy) -> None:
    cases: list[tuple[float, float, Fault, str]] = [
        (0.5, 0, hang, "a"),
        (0.5, 0, TIMEOUT, "a"),
        (0.5, 0, NO_LEADER, "b"),
        (0.3, 0, TIMEOUT, "b"),
        (0.5, 2.1, TIMEOUT, "b"),
    ]
    for latency, pause, fault, next_host in cases:
        async with proxy.client(request_timeout=2) as client:
            proxy.inject("Put", after(latency), fault)
            await client.put(b"k", b"")
            await trio.sleep(pause)
            with pytest.raises(TercetError):
                await client.put(b"k", b"", timeout=0.5)
            assert await proxy.next_host(client) == next_host, (latency, pause, fault)


@proxied()
async def test_slow_success_without_a_timeout_or_on_another_member_excuses_no_timeout(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=2) as client:
        proxy.inject("Range", after(0.5), TIMEOUT, after(0.5), TIMEOUT)
        await client.get(b"k", timeout=inf)
        await client.get(b"k")
        proxy.links[-1].close()
        await trio.sleep(0.01)
        await client.get(b"k")
        assert proxy.hosts("Range") == "aabbc"


@proxied()
async def test_expiry_of_a_postponed_deadline_repeats_only_a_rejected_write(proxy: Proxy) -> None:
    async def postpone(scope: trio.CancelScope) -> None:
        await trio.sleep(0.1)
        scope.deadline = inf

    for error, hosts in [(NOT_STARTED, "aa"), (TIMEOUT, "a")]:
        async with proxy.client() as client:
            proxy.inject("Put", after(0.8, error))
            with takes(1), suppress(OutcomeUnknown), trio.move_on_after(1) as scope:
                proxy.nursery.start_soon(postpone, scope)
                await client.put(b"k", b"")
            assert proxy.hosts("Put") == hosts
            assert await proxy.next_host(client) == "a"


@proxied()
async def test_timeout_blames_the_quorum_only_after_a_recent_report(proxy: Proxy) -> None:
    async def blames_quorum() -> bool:
        with pytest.raises(RequestTimedOut) as raised:
            await client.put(b"k", b"", timeout=1)
        return LOST_QUORUM_ADVICE in str(raised.value)

    async def read() -> None:
        with pytest.raises(Unavailable):
            await client.get(b"k")

    async with proxy.client() as client:
        proxy.always("Put", hang)
        proxy.inject("Put", after(0.1, refuse))
        assert not await blames_quorum()
        proxy.inject("Range", after(0.5, NO_LEADER))
        proxy.nursery.start_soon(read)
        assert await blames_quorum()
        assert not await blames_quorum()


@proxied()
async def test_timeout_blames_the_quorum_after_a_report_of_a_member_that_was_left(proxy: Proxy) -> None:
    async def leave() -> None:
        await trio.sleep(0.5)  # between the Status request of the probe and its response
        client.rotate()

    async with proxy.client(keepalive=KeepaliveParams(probe=0.2)) as client:
        proxy.always("Put", hang)
        proxy.always("Status", after(0.15, NO_LEADER))
        proxy.nursery.start_soon(leave)
        with pytest.raises(RequestTimedOut) as raised:
            await client.put(b"k", b"", timeout=1)
        assert LOST_QUORUM_ADVICE in str(raised.value)


@proxied()
async def test_opening_of_a_stream_times_out_with_its_cause(proxy: Proxy) -> None:
    async def error_of_opening() -> str:
        with takes(1), pytest.raises(Unreachable) as raised, client.opening("a watch"):
            await client.get(b"k", timeout=inf)
        return str(raised.value)

    async with proxy.client(request_timeout=1, keepalive=KeepaliveParams(probe=0.2)) as client:
        proxy.always("Range", hang)
        assert LOST_QUORUM_ADVICE not in await error_of_opening()
        proxy.always("Status", NO_LEADER)
        assert LOST_QUORUM_ADVICE in await error_of_opening()
        assert proxy.hosts("Range") == "ab"
        proxy.down = "abc"
        assert "a is down" in await error_of_opening()


@pytest.mark.usefixtures("window_of_one_call")
@proxied()
async def test_call_waits_for_a_place_in_the_window_of_its_connection(proxy: Proxy) -> None:
    async with proxy.client() as client, trio.open_nursery() as nursery:
        proxy.inject("Put", after(1), forward, forward, after(1))
        nursery.start_soon(client.put, b"k", b"")
        await trio.sleep(0.01)
        with takes(0):
            await client.get(b"k")
            await client.put(b"k", b"", timeout=inf)
        with takes(1):
            await client.put(b"k", b"")
        assert proxy.requests["Put"][-1].timeout == pytest.approx(4, abs=0.11)
        nursery.start_soon(client.put, b"k", b"")
        nursery.start_soon(client.put, b"k", b"")
        await trio.sleep(0.1)
        client.rotate()
        await trio.sleep(0.1)
        assert proxy.hosts("Put") == "aaaab"


@pytest.mark.usefixtures("window_of_one_call")
@proxied()
async def test_long_polls_do_not_wait_for_each_other(proxy: Proxy) -> None:
    with takes(1):
        async with proxy.client() as client, trio.open_nursery() as nursery:
            proxy.always("Events", after(1, respond(rpc.StatusResponse())))
            for _ in range(2):
                nursery.start_soon(client.call, "/tercetpb.Machines/Events", rpc.StatusRequest(), bytes)


def test_client_rejects_a_negative_timeout_and_another_event_loop() -> None:
    world = client_world("test")
    with pytest.raises(ValueError, match="timeout"):
        open_client(world, urls("a"), request_timeout=-0.1)

    async def main() -> None:
        client = open_client(world, urls("a"), request_timeout=0)
        client.check_loop()
        async with client:
            await trio.to_thread.run_sync(client.check_loop)
            with pytest.raises(RuntimeError, match="another event loop"):
                await trio.to_thread.run_sync(trio.run, client.connection)

    trio.run(main)


# Tokens.


@proxied()
async def test_calls_share_one_new_token_and_wait_for_it_through_an_outage(proxy: Proxy) -> None:
    await enable_auth(proxy.direct)
    async with proxy.client(login=LOGIN) as client:
        await client.put(b"k", b"")
        proxy.requests.clear()
        proxy.inject("Put", INVALID_AUTH_TOKEN, INVALID_AUTH_TOKEN, after(1, INVALID_AUTH_TOKEN))
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(client.put, b"k", b"")
        [login] = proxy.requests["Authenticate"]
        assert "token" not in dict(login.metadata)
        proxy.inject("Put", INVALID_AUTH_TOKEN)
        proxy.inject("Authenticate", *[NO_LEADER] * 4)
        with takes(0.375, at_most=0.75):
            await client.put(b"k", b"")


@proxied()
async def test_login_needs_the_right_credentials(proxy: Proxy) -> None:
    await enable_auth(proxy.direct)
    for login, error in [(None, rpc_errors.USER_EMPTY), ((LOGIN[0], "wrong"), rpc_errors.AUTH_FAILED)]:
        async with proxy.client(login=login) as client:
            if login is None:
                await client.log_in()
            with pytest.raises(RpcError) as raised:
                await client.put(b"k", b"")
            assert (raised.value, proxy.hosts("Put")) == (error, "a")


# Hedges.


@proxied()
async def test_hedge_has_the_metadata_and_the_deadline_of_its_call(proxy: Proxy) -> None:
    async with proxy.client(keepalive=KeepaliveParams(probe=1)) as client:
        await client.status()
        proxy.links[0].silence(inf)
        proxy.inject("Range", forward, NO_LEADER, TIMEOUT)
        request = rpc.RangeRequest(key=b"k")
        metadata = (("hasleader", "true"),)
        await client.call("/etcdserverpb.KV/Range", request, bytes, 2.7, idempotent=True, metadata=metadata)
        assert proxy.hosts("Range") == "abca"
        _, first, second, _ = proxy.requests["Range"]
        assert first.timeout == about(0.7)
        assert metadata[0] in first.metadata
        assert second.sent_at - first.sent_at >= RETRY_SECONDS / 2


@proxied()
async def test_rejection_is_definite_until_the_hedge_of_a_write_is_sent(proxy: Proxy) -> None:
    for down, kind in [("", OutcomeUnknown), ("abc", Rejected)]:
        async with proxy.client(keepalive=KeepaliveParams(probe=0.2)) as client:
            await client.status()
            proxy.down = down
            proxy.links[0].silence(1)
            proxy.inject("Put", PERMISSION_DENIED, hang, PERMISSION_DENIED)
            with takes(1), pytest.raises(kind):
                await client.put(b"k", b"", idempotent=True)


@proxied()
async def test_client_returns_to_a_slow_member_unless_it_has_another(proxy: Proxy) -> None:
    async def read_later() -> None:
        await trio.sleep(0.6)
        await client.get(b"k")

    for dial_seconds, host in [(0, "b"), (inf, "a")]:
        proxy.dial_seconds["b"] = dial_seconds
        async with proxy.client(keepalive=KeepaliveParams(probe=0.2)) as client:
            await client.status()
            proxy.links[0].silence(1)
            with takes(1):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(read_later)
                    await client.put(b"k", b"")
                assert await proxy.next_host(client) == proxy.connected_hosts() == host
            assert len(proxy.dials) == 2


# Dials.


@proxied()
async def test_each_lap_of_dials_prefers_the_next_address_after_a_longer_pause(proxy: Proxy) -> None:
    proxy.down = "abc"
    async with proxy.client() as client:
        with takes(3), pytest.raises(Unreachable, match=r"a is down.*b is down.*c is down") as raised:
            await client.put(b"k", b"", timeout=3)
    assert isinstance(raised.value.__cause__, ConnectionRefusedError)
    assert [dial[:2] for dial in proxy.dials[:9]] == [(host, lap) for lap in range(3) for host in "abc"]
    for earlier, later in pairwise(proxy.dials):
        pause = later.started_at - earlier.started_at
        if later.host != "a":
            assert pause == pytest.approx(RETRY_SECONDS, abs=0.001)
        elif later.first_address > 4:
            assert RETRY_SECONDS_MAX / 2 <= pause <= RETRY_SECONDS_MAX


@proxied()
async def test_each_outage_of_all_endpoints_is_reported_once(proxy: Proxy) -> None:
    reports: list[str] = []
    async with proxy.client(on_unreachable=reports.append) as client:
        for down, count in [("abc", 1), ("ab", 1), ("ab", 1), ("abc", 2)]:
            proxy.down = down
            client.rotate()
            with suppress(Unreachable):
                await client.get(b"k", timeout=1)
            assert len(reports) == count


@proxied()
async def test_slow_dial_wins_and_ends_the_later_ones(proxy: Proxy) -> None:
    proxy.dial_seconds = {"a": 1.2, "b": inf, "c": inf}
    async with proxy.client(keepalive=KeepaliveParams(dial=0.5)) as client:
        with takes(1.2):
            assert await proxy.next_host(client) == "a"
        assert (len(proxy.dials), proxy.running_dials) == (3, 0)
        proxy.dial_seconds.clear()
        for host in "bcabc":
            client.rotate()
            assert await proxy.next_host(client) == proxy.connected_hosts() == host
        assert [dial.first_address for dial in proxy.dials[3:]] == [0, 0, 1, 1, 1]


@proxied()
async def test_only_the_oldest_and_the_newest_dial_of_an_endpoint_continue(proxy: Proxy) -> None:
    async with proxy.client("a", keepalive=KeepaliveParams(dial=0.1)) as client:
        proxy.down = "a"
        with pytest.raises(Unreachable):
            await client.get(b"k", timeout=0.01)
        proxy.down = ""
        proxy.dial_seconds["a"] = 2
        with takes(2):  # the oldest dial succeeds during a pause, which must not delay the call
            with pytest.raises(Unreachable):
                await client.get(b"k", timeout=1.5)
            assert proxy.running_dials == 2
            await client.get(b"k")


@proxied()
async def test_dial_without_a_response_is_the_cause_of_the_timeout(proxy: Proxy) -> None:
    proxy.dial_seconds["a"] = inf
    async with proxy.client() as client:
        with pytest.raises(Unreachable) as raised:
            await client.get(b"k", timeout=0.1)
        assert isinstance(raised.value.__cause__, TimeoutError)


@proxied()
async def test_write_skips_an_endpoint_that_sends_no_settings(proxy: Proxy) -> None:
    proxy.on_connect = lambda link: link.silence(inf if link.remote == "a" else 0)
    async with proxy.client(keepalive=KeepaliveParams(dial=0.1, wait_for_settings=True)) as client:
        await client.put(b"k", b"")
        assert proxy.hosts("Put") == proxy.connected_hosts() == "b"


@proxied()
async def test_client_leaves_an_endpoint_that_closes_each_connection(proxy: Proxy) -> None:
    proxy.on_connect = lambda link: link.close() if link.remote == "a" else None
    for _ in range(10):  # the scheduler decides which task notices it first
        async with proxy.client() as client:
            assert await proxy.next_host(client) == "b"


@proxied()
async def test_client_keeps_no_closed_connection(proxy: Proxy) -> None:
    async with proxy.client() as client:
        first = weakref.ref(await client.connection())
        client.rotate()
        await client.status()
        gc.collect()
        assert first() is None


# Endpoints from the member list.


def member_list(hosts: str) -> Fault:
    return respond(rpc.MemberListResponse(members=[rpc.Member(clientURLs=urls(host)) for host in hosts]))


@proxied()
async def test_rotation_continues_from_the_connected_endpoint_in_a_new_list(proxy: Proxy) -> None:
    for listed, following in [("debf", "fdeb"), ("de", "debd")]:
        async with proxy.client() as client:
            for _ in range(7):  # two laps, and on to "b"
                await client.connection()
                client.rotate()
            proxy.inject("MemberList", member_list(listed))
            client.follow_members(10)
            await trio.sleep(0.1)
            for host in following:
                client.rotate()
                assert await proxy.next_host(client) == host
            assert proxy.dials[-2].first_address == 3


@proxied()
async def test_failed_update_adds_the_configured_endpoints_again(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("MemberList", member_list("d"), PERMISSION_DENIED)
        client.follow_members(1)
        await trio.sleep(0.5)
        assert client.endpoints == urls("da")
        await trio.sleep(1)
        assert client.endpoints == urls("dabc")
        assert rpc.MemberListRequest.FromString(proxy.requests["MemberList"][0].messages[0]).linearizable


@proxied()
async def test_list_that_arrives_between_connections_sets_the_next_endpoint(proxy: Proxy) -> None:
    for is_dialing, listed, hosts in [(False, "def", "de"), (True, "debf", "bf")]:
        proxy.dial_seconds["b"] = 1
        async with proxy.client() as client:
            proxy.inject("MemberList", after(0.5, member_list(listed)))
            client.follow_members(10)
            await trio.sleep(0.1)
            client.rotate()
            await trio.sleep(0 if is_dialing else 0.5)
            for host in hosts:
                assert await proxy.next_host(client) == host
                client.rotate()


@proxied()
async def test_removal_changes_the_endpoints_only_of_a_client_that_follows_members(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.always("MemberRemove", member_list("d"))  # the two responses have the same fields
        await client.remove_member(1)
        assert client.endpoints == urls("abc")
        proxy.always("MemberList", hang)
        client.follow_members(10)
        await client.remove_member(1)
        assert client.endpoints == urls("da")
