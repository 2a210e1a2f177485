"""Each check of a damaged node before it requests its removal or moves its data, among scripted nodes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace as replace_config
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from tercet.core import rpc_errors, start
from tercet.core.errors import Damaged
from tercet.core.members import MEMBERSHIP_CHANGING
from tercet.core.raft.types import TimeoutNow
from tercet.core.repair import StoredVoter
from tercet.core.wire.peer import Inquiry
from tercet.net.config.side_files import FORMAT, IDENTITY, VOTER, StoredFormat
from tercet.net.connections.listeners import Listeners
from tercet.net.membership.exclusion import MemberRemoved
from tercet.net.membership.lifecycle.repair import Repair, advise_restart, find_obstacle, repair_at_start
from tercet.net.membership.peer_members import fetch_report

from tests.support.net.lifecycle_bench import (
    CLAIM,
    OTHER_CLAIM,
    PEER_TIMEOUT,
    LifecycleBench,
    on_bench,
    run,
    url_of,
)

INTACT = StoredVoter(9, 1, CLAIM.incarnation)
REQUESTED = replace(INTACT, damage="a bad row", requester_url=url_of(1))
BACKEND = bytes(4000)
KEPT_BACKEND = "/data/member.damaged/backend"


def write_data(bench: LifecycleBench, voter: StoredVoter | None = INTACT) -> None:
    directory = bench.config.directory(bench.world)
    bench.world.disk.make_dirs(directory.wal)
    bench.world.disk.write_atomic(directory.backend, BACKEND)
    directory.mark()
    if voter is not None:
        directory.write(VOTER, voter)


def stored_voter(bench: LifecycleBench) -> StoredVoter | None:
    return bench.config.directory(bench.world).read(VOTER)


def configure(bench: LifecycleBench, **settings: Any) -> None:
    bench.config = replace_config(bench.config, **settings)


def leave_free(bench: LifecycleBench, backends: float) -> None:
    """Shrink the disk, so that it has this many times the size of the backend beyond its reserve."""
    bench.disk.capacity = int((bench.disk.used() + backends * len(BACKEND)) * 8 / 7)


def fail_measurements(bench: LifecycleBench) -> None:
    async def spaces(*_: str) -> None:
        raise OSError("the disk has failed")

    bench.world.disk.spaces = spaces


#: By a part of the reason for which the damage then waits for a person.
OBSTACLES: dict[str, Callable[[LifecycleBench], object]] = {
    "self-repair": lambda bench: bench.disable("self-repair"),
    "at least 3 nodes": lambda bench: configure(bench, peers={"a": url_of(1), "b": url_of(2)}),
    "--wal-dir": lambda bench: configure(bench, wal_dir=bench.config.paths.wal),
    "--force-new-cluster": lambda bench: configure(bench, force_new_cluster=True),
    "(older)": lambda bench: bench.config.directory(bench.world).write(FORMAT, StoredFormat(b"6", "older")),
    "move /data/member.damaged away": lambda bench: bench.world.disk.make_dirs("/data/member.damaged"),
    "no room": lambda bench: leave_free(bench, 1.2),
    "the disk has failed": fail_measurements,
}


@on_bench
async def test_repair_needs_room_for_a_second_backend_and_its_cleanup(bench: LifecycleBench) -> None:
    write_data(bench)
    for backends, has_room in ((1.24, False), (1.26, True)):
        leave_free(bench, backends)
        assert bool(await find_obstacle(bench.world, bench.config)) != has_room
    bench.world.disk.remove(bench.config.paths.backend)
    leave_free(bench, 0)
    assert not await find_obstacle(bench.world, bench.config)


@pytest.mark.parametrize("obstacle", ["", "--wal-dir", "the disk has failed"])
@on_bench
async def test_error_advises_a_restart_only_if_that_can_repair(bench: LifecycleBench, obstacle: str) -> None:
    write_data(bench)
    OBSTACLES.get(obstacle, id)(bench)
    await advise_restart(bench.world, bench.config, error := Damaged("a bad row"))
    assert ("Start the member again" in str(getattr(error, "__notes__", ""))) == (not obstacle)


# At a start.


class Start:
    """A start that has inspected its directory. With ``is_removed``, it has found no damage."""

    def __init__(self, bench: LifecycleBench, voter: StoredVoter | None, *, is_removed: bool = False) -> None:
        write_data(bench, voter)
        self.bench = bench
        stored = bench.config.directory(bench.world).inspect()
        self.stored = replace(stored, damage="" if is_removed else "a bad record")
        self.decision = start.Repair(voter, is_removed)

    async def repair(self) -> None:
        bench = self.bench
        with closing(Listeners(bench.world)) as listeners:
            await listeners.open(bench.config)
            await repair_at_start(bench.world, bench.config, listeners, self.stored, self.decision)

    async def expect_no_move(self, reason: str) -> None:
        bench = self.bench
        with pytest.raises(MemberRemoved if self.decision.is_removed else Damaged) as raised:
            await self.repair()
        assert reason in bench.warnings[-1]
        assert self.decision.is_removed or all(part in str(raised.value) for part in ("a bad record", reason))
        assert bench.world.disk.read(bench.config.paths.backend) == BACKEND
        assert not bench.world.disk.exists(KEPT_BACKEND)


def report_removal(bench: LifecycleBench, **changes: Any) -> None:
    bench.nodes[2].report = bench.report_of(
        2, **{"members": bench.members.all()[1:], "has_removed_sender": True} | changes
    )


def requests(bench: LifecycleBench) -> list[Inquiry]:
    return [inquiry for node in bench.nodes.values() for inquiry in node.inquiries if inquiry.url]


@pytest.mark.parametrize("is_removed", [False, True])
@on_bench
async def test_start_moves_its_data_durably_once_its_removal_is_final(
    bench: LifecycleBench, is_removed: bool
) -> None:
    reports = []

    async def remove() -> None:
        await bench.until(lambda: requests(bench))
        assert stored_voter(bench) == replace(REQUESTED, damage="a bad record")
        reports.append(await fetch_report(await bench.world.net.connect("node", 2381), 2))
        with pytest.raises(OSError):
            bench.world.disk.lock(bench.config.paths.wal_lock)
        report_removal(bench)

    if not is_removed:
        bench.nursery.start_soon(remove)
    await Start(bench, REQUESTED if is_removed else INTACT, is_removed=is_removed).repair()
    assert bench.disk.durable_file(KEPT_BACKEND) and not bench.world.disk.exists(bench.config.paths.member)
    assert ("a bad row" if is_removed else "a bad record") in bench.warnings[-1]
    expected = bench.report_of(1, members=(), is_running=False, has_leader=False, is_damaged=True)
    assert [replace(report, token="") for report in reports] == ([] if is_removed else [expected])
    assert bool(bench.nodes[2].inquiries) != is_removed


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("obstacle", OBSTACLES)
@on_bench
async def test_start_with_an_obstacle_keeps_its_data_even_after_its_removal(
    bench: LifecycleBench, obstacle: str, is_removed: bool
) -> None:
    process = Start(bench, REQUESTED, is_removed=is_removed)
    report_removal(bench)
    OBSTACLES[obstacle](bench)
    await process.expect_no_move(obstacle)
    bench.world.disk.lock(bench.config.paths.wal_lock).release()


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("change", ["lock", "voter", "identity", "damaged identity"])
@on_bench
async def test_start_keeps_data_that_another_process_uses_or_has_changed(
    bench: LifecycleBench, change: str, is_removed: bool
) -> None:
    process = Start(bench, REQUESTED, is_removed=is_removed)
    report_removal(bench)
    directory = bench.config.directory(bench.world)
    if change == "lock":
        bench.world.disk.lock(directory.wal_lock)
    elif change == "voter":
        directory.write(VOTER, INTACT)
    elif change == "identity":
        directory.update_identity(rivals=("b",))
    else:
        bench.world.disk.write_atomic(directory.side_file(IDENTITY.name), b"?")
    await process.expect_no_move({"lock": "lock", "damaged identity": "is damaged"}.get(change, "changed"))


@pytest.mark.parametrize(
    ("voter", "changes", "reason"),
    [
        (None, {}, "has not served as a voter"),
        (INTACT, {}, "it was removed"),
        (replace(REQUESTED, requester_url=url_of(8)), {}, "it was removed"),
        (REQUESTED, {"is_no_repair": True}, "it was removed"),
        (REQUESTED, {"claim": OTHER_CLAIM}, "another incarnation"),
        (REQUESTED, {"cluster_id": 8}, "another incarnation"),
        (REQUESTED, {"has_removed_sender": False}, "no leader to replace it"),
    ],
)
@on_bench
async def test_start_keeps_its_data_unless_its_cluster_confirms_its_own_request(
    bench: LifecycleBench, voter: StoredVoter | None, changes: dict[str, Any], reason: str
) -> None:
    bench.nodes[3].report = None
    report_removal(bench, **changes)
    await Start(bench, voter).expect_no_move(reason)
    assert not requests(bench)


# On a running member.


async def start_repair(bench: LifecycleBench, *, is_damaged: bool = True) -> None:
    ready = trio.Event()
    repair = Repair(bench.world, bench.config, bench.replica, bench.lifecycle.request_repair)
    voter = stored_voter(bench)
    bench.nursery.start_soon(repair.run, ready)
    await trio.sleep(0.1)
    assert stored_voter(bench) == voter
    ready.set()
    await trio.sleep(0.1)
    if is_damaged:
        bench.replica.integrity.report(Damaged("a bad row"))


@pytest.mark.parametrize("situation", ["voter", "etcd's flags", "removed", "full disk"])
@on_bench
async def test_intact_voter_withdraws_an_old_request_and_sends_none(
    bench: LifecycleBench, situation: str
) -> None:
    write_data(bench, REQUESTED)
    await bench.follow()
    if situation == "etcd's flags":
        configure(bench, peers={})
    elif situation == "removed":
        bench.replica.removal.on_applied(is_leader=False)
    elif situation == "full disk":
        bench.disk.capacity = 0
    await start_repair(bench, is_damaged=False)
    await trio.sleep(2)
    assert stored_voter(bench) == (INTACT if situation == "voter" else REQUESTED) and not bench.leader_calls
    assert ["failed to record" in warning for warning in bench.warnings] == [True] * (
        situation == "full disk"
    )


@pytest.mark.parametrize("obstacle", OBSTACLES)
@on_bench
async def test_running_member_with_an_obstacle_requests_nothing(bench: LifecycleBench, obstacle: str) -> None:
    write_data(bench)
    OBSTACLES[obstacle](bench)
    await bench.follow()
    await start_repair(bench)
    await trio.sleep(1.5)
    assert obstacle in bench.replica.integrity.obstacle and obstacle in bench.warnings[-1]
    assert stored_voter(bench) == INTACT and not bench.leader_calls


@pytest.mark.parametrize(
    "responses", ["rejects rejects", "accepts", "times-out", "times-out rejects", "rejects accepts rejects"]
)
@on_bench
async def test_request_stays_recorded_unless_the_leader_has_rejected_each_one(
    bench: LifecycleBench, responses: str
) -> None:
    script = responses.split()
    records = []

    async def respond() -> None:
        records.append(stored_voter(bench))
        response = script[len(records) - 1]
        if response != "accepts":
            raise (MEMBERSHIP_CHANGING if response == "rejects" else rpc_errors.TIMEOUT).fresh()

    write_data(bench, None)
    await bench.follow()
    bench.respond_as_leader = respond
    await start_repair(bench)
    await trio.sleep((len(script) - 0.5) * PEER_TIMEOUT)
    assert records == [REQUESTED] * len(script)
    assert stored_voter(bench) == (INTACT if set(script) == {"rejects"} else REQUESTED)
    waits = [warning for warning in bench.warnings if "waits for its replacement" in warning]
    assert len(waits) == len(script) - script.count("accepts")
    assert ("is changing" in bench.replica.integrity.obstacle) == (script[-1] == "rejects")


@pytest.mark.parametrize("moment", ["before", "inspection", "request"])
@on_bench
async def test_removed_member_sends_no_further_request(bench: LifecycleBench, moment: str) -> None:
    spaces = bench.world.disk.spaces

    def remove_at(now: str) -> None:
        if now == moment:
            bench.replica.removal.on_applied(is_leader=False)

    async def inspect(*paths: str) -> Any:
        remove_at("inspection")
        return await spaces(*paths)

    async def respond() -> None:
        remove_at("request")
        raise rpc_errors.TIMEOUT.fresh()

    write_data(bench)
    await bench.follow()
    bench.world.disk.spaces = inspect
    bench.respond_as_leader = respond
    remove_at("before")
    await start_repair(bench)
    await trio.sleep(3)
    assert len(bench.leader_calls) == (moment == "request") and not bench.replica.integrity.obstacle
    assert stored_voter(bench) == (REQUESTED if moment == "request" else INTACT)


@pytest.mark.parametrize(
    ("states", "successor"),
    [
        *(([state, "intact"], 3) for state in ("damaged", "starting", "silent", "unfit", "lagging")),
        (["intact", "intact"], 2),
        (["damaged", "intact", "intact", "intact"], 3),
        (["damaged", "silent"], 0),
    ],
    ids=str,
)
def test_damaged_leader_hands_over_to_the_first_intact_voter(states: list[str], successor: int) -> None:
    async def test(bench: LifecycleBench) -> None:
        write_data(bench)
        await bench.lead()
        for (node_id, node), state in zip(bench.nodes.items(), states, strict=True):
            report = bench.report_of(node_id, is_damaged=state == "damaged", is_running=state != "starting")
            node.report = None if state == "silent" else report
            node.log = "hung" if state == "lagging" else "stores"
            node.delay_ms = 60_000 if state == "unfit" else 0
        bench.put(b"key")
        await start_repair(bench)
        for timeouts in (9.5, 2):  # no voter takes over, so the leader tries again after a long pause
            await trio.sleep(timeouts * PEER_TIMEOUT)
            assert [message.to for message in bench.sent.take(TimeoutNow)] == [successor] * bool(successor)
        assert "cannot reach this node" in bench.replica.integrity.obstacle

    run(test, voters=1 + len(states))


@on_bench
async def test_kept_copy_is_reported_until_a_person_removes_it(bench: LifecycleBench) -> None:
    bench.world.disk.make_dirs("/data/member.damaged")
    repair = Repair(bench.world, bench.config, bench.replica, bench.lifecycle.request_repair)
    bench.nursery.start_soon(repair.track_kept_copy)
    await trio.sleep(1)
    assert bench.replica.integrity.kept_copy == "/data/member.damaged"
    bench.world.disk.rename("/data/member.damaged", "/data/evidence")
    await bench.until(lambda: not bench.replica.integrity.kept_copy)
