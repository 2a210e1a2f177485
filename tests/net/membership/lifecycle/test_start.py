"""How a node with ``peers`` acts on the reports of the others before it takes part in Raft."""

from __future__ import annotations

import errno

import pytest
from msgspec.structs import replace

from tercet.core.auth.commands import wrap
from tercet.core.auth.values import Identity as User
from tercet.core.command import Command, encode_command
from tercet.core.incarnation import NO_CLAIM, NO_INCARNATION, Claim, Incarnation
from tercet.core.members import MemberCommand, MemberView, bootstrap_entries, conf_change
from tercet.core.raft.types import EntryKind, encode_conf_change
from tercet.core.start import HAS_SEEN_CLUSTER, FindPlace
from tercet.core.stored_identity import Cause, Join, Stage
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.identity import RANDOM_CLUSTER_BITS
from tercet.net.config.member_config import cluster_id
from tercet.net.connections.http_client import http_request
from tercet.net.connections.listeners import Listeners
from tercet.net.membership.bootstrap import BootstrapError
from tercet.net.membership.exclusion import MemberRemoved
from tercet.net.membership.lifecycle.start import find_place, latest_members
from tercet.net.membership.starting import LoadedMember

from tests.support.net.startup.bench import (
    CLUSTER,
    ELSEWHERE,
    FLAGS,
    IDS,
    INCARNATION,
    MEMBERS,
    MOVED,
    URLS,
    empty,
    on_bench,
    running,
    silent,
)

ALONE = {"peers": {"a": URLS["a"]}}
ON_REQUEST = {"founds_only_on_request": True}
MOVED_MEMBERS = (replace(MEMBERS[0], peer_urls=(ELSEWHERE,)), *MEMBERS[1:])
SUCCESSOR = Claim(INCARNATION.recovered(8, now=2.0), is_committed=True)
FOREIGN = Claim(Incarnation(id=8), is_committed=True)


def founded_with(member_id):
    """Return the report of "b" after it has founded a cluster with an empty "a"."""
    members = (replace(MEMBERS[0], id=member_id), *MEMBERS[1:])
    entries = bootstrap_entries((member.id, member.name, member.peer_urls) for member in members)
    return running("b", members=members, founding_entries=entries, claim=Claim(INCARNATION), has_leader=False)


def is_error(outcome, kind, text):
    return isinstance(outcome, kind) and text in str(outcome)


# An empty node.


@on_bench
async def test_founding_has_the_reported_ids_and_a_random_cluster_id(bench):
    bench.respond(empty("b"), empty("c"))
    first = await bench.load()
    own_id = first.start.identity.member_id
    assert dict(first.start.names) == {own_id: "a", 2: "b", 3: "c"} and not first.is_joining
    assert first.start.peer_urls == {member_id: (URLS[name],) for member_id, name in first.start.names}
    assert {member.peers for member in latest_members(first.recovered).all()} == {("a", "b", "c")}
    assert first.claims == {}  # only a restart confirms its address
    second = await bench.load(data_dir="/second")
    cluster_ids = {loaded.start.identity.cluster_id for loaded in (first, second)}
    hashed = cluster_id(tuple(member_id for member_id, _, _ in bench.config.members()))
    assert len(cluster_ids) == 2 and {(one ^ hashed) >> RANDOM_CLUSTER_BITS for one in cluster_ids} == {0}


@on_bench
async def test_node_requests_its_join_and_starts_as_a_learner_of_that_incarnation(bench):
    async def leader(inquiry):
        if inquiry.url:
            bench.respond(running("b", members=(MemberView(inquiry.sender, "a", (inquiry.url,)),)))
        return running("b", members=MEMBERS[1:])

    async def rejecting(inquiry):
        return "not now" if inquiry.url else running("b", members=MEMBERS[1:])

    bench.responses["b"] = rejecting
    assert await bench.start(seconds=1) is None and bench.reason.startswith(
        "not now (there is no data in /data"
    )
    assert "not now" in (await http_request(bench.dialer, "http://a:2379", "/readyz")).body.decode()
    assert bench.sim.now < 1.5
    bench.respond(running("b", members=MEMBERS[1:]))  # the request is accepted, but has no effect yet
    await bench.wait(2)
    assert 10 < sum(bool(inquiry.url) for inquiry in bench.inquiries) < 30
    bench.responses["b"] = leader
    loaded = await bench.load(seconds=0.5)
    identity = loaded.start.identity
    assert (identity.cluster_id, loaded.start.incarnation, loaded.is_joining) == (CLUSTER, INCARNATION, True)
    assert bench.directory.identity().join == Join(identity.member_id, Stage.LEARNER)
    assert {inquiry.url for inquiry in bench.inquiries} == {"", URLS["a"]}


@on_bench
async def test_node_takes_its_place_among_the_founders_and_deletes_its_request(bench):
    await bench.start(seconds=1, peers=URLS | {"A": ELSEWHERE}, **ON_REQUEST)
    bench.disk.write_atomic("/data/found", b"")
    founder = founded_with((await bench.inquire()).member_id)
    bench.respond(founder)
    loaded = await bench.wait()
    assert (loaded.start.entries, loaded.start.incarnation) == (founder.founding_entries, NO_INCARNATION)
    assert not loaded.is_joining and not bench.directory.has_request()


@on_bench
async def test_node_discards_a_report_from_before_the_inquiry_of_a_new_node(bench):
    async def founder_that_loses_its_disk(inquiry):
        await bench.inquire(sender=22)
        bench.respond(empty("b", member_id=22))
        return founded_with(inquiry.sender)

    async def known_founder(inquiry):
        await bench.inquire(sender=22)
        return founded_with(inquiry.sender)

    bench.responses["b"] = founder_that_loses_its_disk
    assert await bench.start() is None
    bench.responses["b"] = known_founder
    assert isinstance(await bench.wait(), LoadedMember)


@on_bench
async def test_empty_node_keeps_its_id_only_at_its_address_and_until_it_has_used_it(bench):
    async def drawn_id(**flags):
        assert await bench.start(seconds=0.2, **flags) is None
        member_id = (await bench.inquire()).member_id
        assert 0 < member_id < 1 << 63
        return member_id

    first = await drawn_id()
    assert await drawn_id() == first
    second = await drawn_id(**MOVED)
    evicted = replace(bench.directory.identity().join, stage=Stage.EVICTED)
    bench.directory.update_identity(join=evicted, rivals=("b",))
    assert len({first, second, await drawn_id(**MOVED)}) == 3
    assert bench.directory.identity().rivals == ()


@on_bench
async def test_node_that_was_removed_while_empty_draws_another_id_and_does_not_found(bench):
    async def has_removed(inquiry):
        bench.respond(empty("b"), empty("c"))
        return running("b", claim=NO_CLAIM, has_removed_sender=True)

    bench.responses["b"] = has_removed
    assert await bench.start() is None and HAS_SEEN_CLUSTER in bench.reason
    assert (await bench.inquire()).member_id != bench.inquiries[0].sender


@pytest.mark.parametrize(
    ("seen", "disabled", "founds"),
    [
        ({}, "", False),
        ({}, "seen-cluster", True),
        ({"claim": NO_CLAIM}, "", True),
        ({"token": "other"}, "", True),
        ({"token": "other"}, "cluster-token", False),
    ],
)
@on_bench
async def test_node_that_has_seen_its_cluster_founds_no_other(bench, seen, disabled, founds):
    bench.disable(disabled)
    bench.disk.make_dirs("/data")
    bench.disk.write_atomic("/data/found", b"")
    bench.respond(running("c", members=MEMBERS[1:], has_leader=False, **seen))
    assert await bench.start(seconds=1, **ON_REQUEST) is None
    assert bench.directory.has_request() == founds
    bench.respond(empty("b"), empty("c"))
    assert isinstance(await bench.wait(), LoadedMember) == founds


@pytest.mark.parametrize(
    ("flags", "objection"),
    [({"initial_cluster_state": "existing"}, "never founds"), ({"has_seen_cluster": True}, HAS_SEEN_CLUSTER)],
)
@on_bench
async def test_node_reports_its_first_objection(bench, flags, objection):
    bench.respond(empty("b"), empty("c"))
    assert await bench.start(seconds=1, **flags) is None
    bench.respond(running("b", members=MEMBERS[1:], has_leader=False))
    await bench.wait(2)
    assert objection in (await bench.inquire()).objection


@on_bench
async def test_node_neither_founds_with_another_token_nor_joins_it(bench):
    bench.respond(empty("b", token="other"), running("c", token="other"))
    assert await bench.start() is None and "another cluster token" in bench.reason
    assert not any(inquiry.url for inquiry in bench.inquiries)


@pytest.mark.parametrize(("senders", "founds"), [([], False), ([2, 22], False), ([2, 3], True)])
@on_bench
async def test_node_that_cannot_dial_itself_founds_once_all_others_have_reached_it(bench, senders, founds):
    bench.respond(empty("b", peers=MOVED["peers"]), empty("c", peers=MOVED["peers"]))
    await bench.start(seconds=1, **MOVED)
    for sender in senders:
        await bench.inquire(sender)
    assert isinstance(await bench.wait(), LoadedMember) == founds


@on_bench
async def test_sole_node_does_not_found_if_another_one_responds_at_its_address(bench):
    bench.responses["elsewhere"] = empty("a")
    assert await bench.start(**MOVED | {"peers": {"a": ELSEWHERE}}) is None


@pytest.mark.parametrize("path", ["wal/0.wal", "backend", "snap/db"])
@on_bench
async def test_waiting_node_stops_if_data_appears(bench, path):
    await bench.start(seconds=1)
    bench.disk.make_dirs("/data/member/snap")
    bench.disk.write_atomic(f"/data/member/{path}", bytes(4096))
    assert is_error(await bench.wait(), BootstrapError, "data has appeared")
    assert bench.disk.exists(f"/data/member/{path}")


@on_bench
async def test_node_inspects_its_directory_again_before_it_starts_over(bench):
    await bench.start(seconds=1)
    bench.directory.update_identity(is_restoring=True)
    bench.respond(running("b", has_removed_sender=True))
    assert is_error(await bench.wait(), BootstrapError, "data has appeared")


@on_bench
async def test_node_deletes_nothing_before_it_has_the_lock_and_has_inspected_again(bench):
    def is_empty():
        with pytest.raises(BlockingIOError):
            bench.disk.lock(bench.directory.wal_lock)
        return False

    await bench.store()
    with pytest.raises(BootstrapError, match="data has appeared"):
        await find_place(bench.world, bench.config, Listeners(bench.world), FindPlace(""), is_empty)
    await bench.load()


@pytest.mark.parametrize("stage", [Stage.EMPTY, Stage.EVICTED])
@on_bench
async def test_unfinished_join_is_deleted_durably_with_its_log_last(bench, stage, monkeypatch):
    async def survivors(*, can_delete_log):
        """Start, cut the power, and return whether the backend and the log are there."""

        def remove(disk, path):
            if path.endswith(".wal") and not can_delete_log:
                raise OSError(errno.EIO, "Input/output error")
            original(disk, path)

        with monkeypatch.context() as patch:
            patch.setattr(type(bench.disk), "remove", remove)
            await bench.start(seconds=0.2)
        await bench.stop()
        await bench.sim.sleep(1)  # for the syncs that have begun
        bench.sim.host("a").disk.power_cut("lose")
        return bench.directory.has_backend(), bench.directory.has_log()

    original = type(bench.disk).remove
    await bench.store()
    bench.disk.write_atomic("/data/member/wal/notes", b"")
    bench.directory.update_identity(join=Join(IDS["a"], stage))
    assert await survivors(can_delete_log=False) == (False, True)
    assert await survivors(can_delete_log=True) == (False, False)
    assert bench.disk.exists("/data/member/wal/notes") and bench.disk.exists("/data/member/format")


# The request to found a cluster.


@pytest.mark.parametrize(
    ("data_dir", "command"),
    [("/data", "run 'touch /data/found' where a"), ("/a b", "run touch '/a b/found' wh")],
)
@on_bench
async def test_founder_waits_for_a_request_and_deletes_it(bench, data_dir, command):
    bench.respond(empty("b"), empty("c"))
    assert await bench.start(data_dir=data_dir, **ON_REQUEST) is None and command in bench.reason
    bench.disk.write_atomic(f"{data_dir}/found", b"")
    assert isinstance(await bench.wait(), LoadedMember) and not bench.disk.exists(f"{data_dir}/found")


@on_bench
async def test_request_that_cannot_be_deleted_founds_nothing(bench):
    bench.disk.make_dirs("/data/found/inner")
    assert await bench.start(**ALONE, **ON_REQUEST) is None and "cannot delete /data/found" in bench.reason


@pytest.mark.parametrize(("founder", "has_request"), [("a", True), ("A", False), ("A", True)])
@on_bench
async def test_waiting_node_names_the_founder_if_its_own_request_has_no_effect(bench, founder, has_request):
    bench.disk.make_dirs("/data/found" if has_request else "/data")
    assert await bench.start(peers={founder: URLS["b"], "a": URLS["a"], "c": URLS["c"]}, **ON_REQUEST) is None
    assert ("needs that file on" in bench.reason) == (founder == "A" and has_request)
    assert "touch" not in bench.reason


# A node with data.


@on_bench
async def test_silent_peers_delay_an_ordinary_restart_by_one_timeout(bench):
    await bench.store()
    bench.responses = {"b": silent, "c": silent}
    await bench.load(seconds=1.5)


@pytest.mark.parametrize(("uncommitted_count", "flags"), [(1, {}), (0, MOVED)])
@on_bench
async def test_other_restart_waits_for_a_slow_peer(bench, uncommitted_count, flags):
    async def slow(inquiry):
        await bench.sim.sleep(1.5)
        return running("b", claim=SUCCESSOR)

    await bench.store(uncommitted_count=uncommitted_count)
    bench.responses["b"] = slow
    outcome = await bench.start(**flags)
    if flags:
        assert is_error(outcome, MemberRemoved, "recovered or restored without it")
        assert bench.directory.identity().exclusion.cause == Cause.SUPERSEDED
    else:
        assert outcome.claims[URLS["b"]] == SUCCESSOR


@on_bench
async def test_node_does_not_run_on_the_data_of_another_name(bench):
    await bench.store()
    assert is_error(await bench.start(name="b"), BootstrapError, "the data is that of a")


@on_bench
async def test_data_runs_at_another_address_only_without_the_safeguard(bench):
    await bench.store()
    assert await bench.start(**MOVED) is None and "this data belongs at" in bench.reason
    assert "there is no data" not in bench.reason and "stored-diagnosis" not in bench.reason
    bench.disable("stored-address")
    await bench.load(**MOVED)


@pytest.mark.parametrize(
    ("other", "is_no_repair"),
    [({}, False), ({"is_no_repair": True}, True), ({"is_no_repair": True, "claim": FOREIGN}, False)],
)
@on_bench
async def test_node_stores_its_removal_with_the_reason_of_its_own_incarnation(bench, other, is_no_repair):
    await bench.store()
    bench.respond(running("b", has_removed_sender=True), running("c", **other))
    bench.disable("stored-diagnosis")  # so that the error cannot come from the record
    assert is_error(await bench.start(**MOVED), MemberRemoved, "permanently removed")
    exclusion = bench.directory.identity().exclusion
    assert (exclusion.member_id, exclusion.cause, exclusion.is_no_repair) == (1, Cause.REMOVED, is_no_repair)


@on_bench
async def test_copy_of_a_running_member_stays_excluded(bench):
    await bench.store(MOVED_MEMBERS)
    bench.responses["elsewhere"] = running("a", members=MOVED_MEMBERS)
    bench.disable("stored-address")
    await bench.load(**MOVED)
    bench.disable("")
    assert is_error(await bench.start(**MOVED), BootstrapError, "this data is a copy")
    bench.respond()
    assert "this data is a copy" in str(await bench.start(**MOVED))


@on_bench
async def test_old_copy_of_a_moved_member_waits_until_the_move_is_undone(bench):
    await bench.store()
    bench.respond(running("b", members=MOVED_MEMBERS, members_index=10))
    bench.disable("stored-address")
    await bench.load()
    bench.disable("")
    assert await bench.start(seconds=1) is None
    bench.respond()
    assert await bench.start() is None and "stored-diagnosis" in bench.reason
    bench.respond(running("b", members_index=11))
    assert isinstance(await bench.wait(), LoadedMember) and bench.directory.identity().exclusion is None


@on_bench
async def test_old_copy_of_a_moved_member_is_superseded_by_a_recovery(bench):
    await bench.store()
    bench.respond(running("b", members=MOVED_MEMBERS, members_index=10))
    assert await bench.start(seconds=1) is None
    bench.respond(running("b", claim=SUCCESSOR))
    assert is_error(await bench.wait(), MemberRemoved, "recovered or restored without it")


@on_bench
async def test_sole_voter_remembers_a_rival_until_that_is_empty(bench):
    await bench.store(MEMBERS[:1])
    bench.respond(running("b", claim=FOREIGN))
    bench.disable("other-history")
    await bench.load()
    bench.disable("")
    assert await bench.start(seconds=1) is None and (await bench.inquire()).rivals == ("b",)
    bench.respond()
    assert await bench.start() is None and "another incarnation on b" in bench.reason
    bench.respond(empty("b"))
    assert isinstance(await bench.wait(), LoadedMember) and bench.directory.identity().rivals == ()


@pytest.mark.parametrize(("voter_count", "waits"), [(1, True), (3, False)])
@on_bench
async def test_sole_voter_queries_again_after_the_inquiry_of_a_new_node(bench, voter_count, waits):
    async def starts_meanwhile(inquiry):
        await bench.inquire(sender=2)
        bench.respond(running("b", claim=FOREIGN))
        return "it is down"

    await bench.store(MEMBERS[:voter_count])
    bench.responses["b"] = starts_meanwhile
    outcome = await bench.start()
    assert outcome is None if waits else URLS["b"] not in outcome.claims


def change(command, message):
    data = conf_change(command, message.SerializeToString(), encode_command(Command(command), 0, 0, b""))
    return EntryKind.CONF_CHANGE, encode_conf_change(data)


def normal(command, payload):
    return EntryKind.NORMAL, encode_command(command, 0, 0, payload)


REMOVAL = change(MemberCommand.REMOVE, rpc.MemberRemoveRequest(ID=3))
UPDATE = rpc.MemberUpdateRequest(ID=3, peerURLs=[ELSEWHERE]).SerializeToString()
IGNORED = (
    (EntryKind.NORMAL, b""),
    normal(Command.PUT, b""),
    normal(Command.MEMBER_UPDATE, b"\xff"),
    change(MemberCommand.PROMOTE, rpc.MemberPromoteRequest(ID=2)),
)


@pytest.mark.parametrize(
    ("entry", "uncommitted_count", "hosts"),
    [
        (REMOVAL, 0, "a b"),
        (REMOVAL, 1, "a b c"),
        (change(MemberCommand.ADD, rpc.Member(ID=4, peerURLs=[ELSEWHERE])), 1, "a b c elsewhere"),
        (normal(Command.MEMBER_UPDATE, UPDATE), 1, "a b elsewhere"),
        (normal(Command.AS_USER, wrap(User("root", 1), Command.MEMBER_UPDATE, UPDATE)), 0, "a b elsewhere"),
    ],
    ids=["removal", "uncommitted removal", "addition", "update", "update as a user"],
)
@on_bench
async def test_latest_members_have_each_change_but_an_uncommitted_removal(
    bench, entry, uncommitted_count, hosts
):
    await bench.store(later=(*IGNORED, entry), uncommitted_count=uncommitted_count)
    members = latest_members((await bench.load(**FLAGS)).recovered).all()
    assert [member.peer_urls for member in members] == [(f"http://{host}:2380",) for host in hosts.split()]


# The ports.


@on_bench
async def test_waiting_node_is_alive_but_not_ready_on_each_port_and_admits_no_node(bench):
    ports = {"listen_client_http_urls": ("http://a:2381",), "listen_metrics_urls": ("http://a:2382",)}
    await bench.start(seconds=1, **ports)
    for port in range(2379, 2383):
        responses = [
            await http_request(bench.dialer, f"http://a:{port}", path)
            for path in ("/livez", "/readyz", "/health")
        ]
        assert [response.status for response in responses] == [200, 503, 503]
        assert [b"cannot reach b" in response.body for response in responses] == [False, True, False]
    assert await bench.inquire(sender=2, apply_as=URLS["b"]) == "a is starting"
    assert bench.sim.now < 2


@on_bench
async def test_client_port_is_served_only_once_a_start_takes_longer_than_an_ordinary_one(bench):
    bench.responses["c"] = silent
    await bench.start(seconds=0.1, election_timeout_ms=2000)
    await http_request(bench.dialer, "http://a:2379", "/livez")
    assert 4 < bench.sim.now < 4.5
