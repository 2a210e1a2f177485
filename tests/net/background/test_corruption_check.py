"""Tests for the corruption check: which member gets the alarm, and which hashes are comparable."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.errors import Corruption
from tercet.core.machine import Alarm, Command
from tercet.core.members import MemberView
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background.corruption_check import CorruptionCheck
from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.channel import Identity
from tercet.net.member import run_member
from tercet.net.replica.pending import Done
from tercet.net.world import World

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
)
from tests.support.simulated_host import run_in_world


class Member:
    """A member that calls its peers directly."""

    def __init__(self, member_id: int, all_members: dict[int, Member]) -> None:
        self.member_id = member_id
        self.replica = idle_replica(identity=Identity(1, member_id), is_leader=member_id == 1)
        self.apply = Responder(self.replica, self.on_proposal).apply
        self.machine = self.replica.machine
        self.machine.members.load([MemberView(i, "", ()) for i in (1, 2, 3)], [])
        self.calls: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}
        self._all = all_members
        for other in all_members.values():
            other.replica.links.connected_at[member_id] = 0.0
            self.replica.links.connected_at[other.member_id] = 0.0
        all_members[member_id] = self

    def put(self, value: bytes) -> None:
        self.apply(Command.PUT, rpc.PutRequest(key=b"k", value=value).SerializeToString())

    def new_check(self, world: World, *intervals: float) -> CorruptionCheck:
        return CorruptionCheck(world, self.replica, self, *intervals, peer_timeout=1.0)

    def register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        self.calls[method] = handler

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        if member_id not in self._all:
            raise rpc_errors.TIMEOUT.fresh()
        return await self._all[member_id].calls[method](payload)

    def on_proposal(self, kind: int, payload: bytes, done: Done) -> None:
        if kind == Command.CAPTURE_STATE:
            for other in self._all.values():
                if other is not self:
                    other.apply(kind, payload)
        done(self.apply(kind, payload))


Change = Callable[[dict[int, Member]], None]


def run_check(
    change: Change, *, at_start: bool = False, compaction: bool = False, absent: int = 0,
    log: list[str] | None = None,
) -> tuple[Alarm, ...]:  # fmt: skip
    """Apply 5 identical puts to 3 members, then ``change``; return the alarms raised by member 1's check."""

    async def body(world: World) -> tuple[Alarm, ...]:
        members: dict[int, Member] = {}
        found = [Member(i, members).new_check(world, 1.0) for i in (1, 2, 3)]
        for member in members.values():
            for number in range(5):
                member.put(b"%d" % number)
        change(members)
        members.pop(absent, None)
        members[1].replica.links.connected_at.pop(absent, None)
        first = found[0]
        check = first.check_compaction if compaction else first.check_at_start if at_start else first.check
        await check()
        if log is not None:
            log.extend(message for _, _, message, *_ in world.probe.lines if "majority" in message)
        return members[1].machine.alarms

    return run_in_world(body)


def test_identical_members_pass_both_checks() -> None:
    assert run_check(lambda _: None) == ()
    assert run_check(lambda _: None, at_start=True) == ()
    assert run_check(lambda _: None, absent=3) == ()


def wrong(*those: int) -> Change:
    """Return a change that gives each of these members its own divergent value."""

    def change(members: dict[int, Member]) -> None:
        for member in members.values():
            member.put(b"%d" % member.member_id if member.member_id in those else b"right")

    return change


@pytest.mark.parametrize("damaged", [1, 2, 3])
def test_alarm_names_the_divergent_member_even_if_it_is_the_leader(damaged: int) -> None:
    assert run_check(wrong(damaged)) == (Alarm(damaged, rpc.CORRUPT),)


def test_key_mismatch_without_a_majority_raises_a_cluster_wide_alarm() -> None:
    lines: list[str] = []
    assert run_check(wrong(3), absent=2, log=lines) == (Alarm(0, rpc.CORRUPT),)
    assert run_check(wrong(1, 2), log=lines) == (Alarm(0, rpc.CORRUPT),)
    assert lines == ["found hash mismatch, and no majority agrees"] * 2


def test_initial_check_stops_only_the_corrupt_member() -> None:
    for started in (2, 3):
        assert run_check(wrong(started), at_start=True) == ()
    with pytest.raises(Corruption, match="the majority has a different hash of keys at revision 7"):
        run_check(wrong(1), at_start=True)
    assert run_check(wrong(1), at_start=True, absent=2) == ()  # no majority to decide


@pytest.mark.parametrize("port", [2379, 2378], ids=["client port", "HTTP port"])
def test_no_client_is_served_during_the_initial_check(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    config = MemberConfig(
        name="n1",
        data_dir="/data",
        seed=1,
        wal_segment_bytes=65536,
        listen_client_urls=("http://127.0.0.1:2379",),
        listen_client_http_urls=("http://127.0.0.1:2378",) if port == 2378 else (),
        initial_corrupt_check=True,
    )

    async def body(world: World) -> tuple[bytes, float]:
        # A check takes this long if the peers are slow to respond.
        monkeypatch.setattr(CorruptionCheck, "check_at_start", lambda _: world.clock.sleep(5))
        started = world.clock.monotonic()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(run_member, world, config))
            await world.clock.sleep(2)
            with closing(await world.net.connect("127.0.0.1", port)) as connection:
                await connection.send_all(b"GET /version HTTP/1.1\r\nHost: n1\r\n\r\n")
                response = await connection.receive(4096)
            seconds = world.clock.monotonic() - started
            nursery.cancel_scope.cancel()
        return response, seconds

    response, seconds = run_in_world(body)
    assert response.startswith(b"HTTP/1.1 200")
    assert seconds >= 5


def test_member_ahead_of_the_leader_gets_the_alarm() -> None:
    assert run_check(lambda members: members[2].put(b"more")) == (Alarm(2, rpc.CORRUPT),)


def test_lagging_or_differently_compacted_member_is_not_compared() -> None:
    def behind(members: dict[int, Member]) -> None:
        members[1].put(b"new")
        members[2].put(b"new")

    def compacted(members: dict[int, Member]) -> None:
        members[1].apply(Command.COMPACTION, rpc.CompactionRequest(revision=3).SerializeToString())

    assert run_check(behind) == ()
    assert run_check(compacted) == ()


def test_leader_runs_the_check_periodically() -> None:
    async def body(world: World) -> tuple[Alarm, ...]:
        members: dict[int, Member] = {}
        found = [Member(i, members).new_check(world, 10.0) for i in (1, 2, 3)]
        for member in members.values():
            member.put(b"%d" % (member.member_id == 2))
        with world.clock.timeout(25.0):
            await found[0].run()
        return members[1].machine.alarms

    assert run_in_world(body) == (Alarm(2, rpc.CORRUPT),)


def compact(member: Member, revision: int = 4) -> None:
    member.apply(Command.COMPACTION, rpc.CompactionRequest(revision=revision).SerializeToString())


def diverge_and_compact(*wrong: int) -> Change:
    """Return a change that gives each of these members a divergent value and compacts at revision 7."""

    def change(members: dict[int, Member]) -> None:
        for member in members.values():
            member.put(b"%d" % member.member_id if member.member_id in wrong else b"right")
            compact(member, 7)

    return change


def test_compaction_check_raises_the_alarm_for_the_minority() -> None:
    assert run_check(diverge_and_compact(), compaction=True) == ()
    assert run_check(diverge_and_compact(3), compaction=True) == (Alarm(3, rpc.CORRUPT),)
    assert run_check(diverge_and_compact(1), compaction=True) == (Alarm(1, rpc.CORRUPT),)


def test_compaction_mismatch_without_a_majority_is_cluster_wide() -> None:
    assert run_check(diverge_and_compact(2, 3), compaction=True) == (Alarm(0, rpc.CORRUPT),)
    assert run_check(diverge_and_compact(3), compaction=True, absent=2) == (Alarm(0, rpc.CORRUPT),)


def test_compaction_check_passes_with_lagging_members() -> None:
    def change(members: dict[int, Member]) -> None:
        for member in members.values():
            compact(member)
        members[1].put(b"new")

    assert run_check(change, compaction=True) == ()


def test_compaction_check_repeats_until_every_member_has_compacted() -> None:
    async def body(world: World) -> tuple[tuple[Alarm, ...], tuple[Alarm, ...]]:
        members: dict[int, Member] = {}
        found = [Member(i, members).new_check(world, 0.0, 10.0) for i in (1, 2, 3)]
        for member in members.values():
            for number in range(5):
                member.put(b"other" if (member.member_id, number) == (3, 4) else b"%d" % number)
        compact(members[1], 6)
        compact(members[2], 6)
        with world.clock.timeout(15.0):
            await found[0].run()
        early = members[1].machine.alarms
        compact(members[3], 6)
        with world.clock.timeout(15.0):
            await found[0].run()
        return early, members[1].machine.alarms

    assert run_in_world(body) == ((), (Alarm(3, rpc.CORRUPT),))


def test_an_absent_peer_is_logged_as_not_connected() -> None:
    async def body(world: World) -> str:
        member = Member(1, {})
        member.put(b"value")
        await member.new_check(world, 1.0).check()
        return str(world.probe.lines)

    assert "not connected" in run_in_world(body)
