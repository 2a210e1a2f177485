"""How a start executes each decision of ``core.start``, and what a start and an exit record."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from tercet.core.errors import Corruption, Damaged, InconsistentData
from tercet.core.incarnation import Incarnation
from tercet.core.members import RemovalReason
from tercet.core.repair import StoredVoter
from tercet.core.start import REMOVED, AwaitRestart, Done, Exclude, Rejoin, Settings
from tercet.core.stored_identity import Cause, Exclusion, Join, Stage
from tercet.net.common.safeguards import Safeguard
from tercet.net.config.member_config import MemberConfig
from tercet.net.config.side_files import PEERS, VOTER, StoredPeers
from tercet.net.connections.listeners import Listeners
from tercet.net.membership.bootstrap import AlreadyStarted, BootstrapError
from tercet.net.membership.exclusion import MemberRemoved
from tercet.net.membership.lifecycle.start import latest_members
from tercet.net.membership.starting import LoadedMember, Starter, raise_for_exit, record_exit, start_settings
from tercet.net.real.client_world import client_world
from tercet.net.tls.settings import TlsSettings

from tests.support.e2e.processes import free_ports
from tests.support.net.idle_replica import idle_replica
from tests.support.net.startup.bench import (
    CLUSTER,
    ELSEWHERE,
    FLAGS,
    INCARNATION,
    MEMBERS,
    MOVED,
    URLS,
    empty,
    on_bench,
    running,
    silent,
)

OWN_VOTER = StoredVoter(CLUSTER, 1, INCARNATION)
REQUESTER = replace(OWN_VOTER, damage="a bad page", requester_url=URLS["a"])
REMOVAL = Exclusion(1, Cause.REMOVED, REMOVED)
SAFEGUARDS = [name for name in Settings.__struct_fields__ if name.upper() in Safeguard.__members__]


@pytest.mark.parametrize("disabled", SAFEGUARDS)
@on_bench
async def test_each_safeguard_disables_only_its_own_setting(bench, disabled):
    bench.disable(disabled.replace("_", "-"))
    settings = start_settings(bench.world, bench.config)
    assert [name for name in SAFEGUARDS if not getattr(settings, name)] == [disabled]


@pytest.mark.parametrize(("flags", "error"), [(FLAGS, Corruption), ({}, BootstrapError)])
@on_bench
async def test_lost_wal_is_corruption_only_with_etcds_flags(bench, flags, error):
    await bench.store()
    assert type(await bench.start(wal_dir="/wal", **flags)) is BootstrapError  # it would hide the WAL
    bench.disk.rename("/data/member/wal", "/wal")
    assert type(await bench.start(**flags)) is error


@on_bench
async def test_only_an_explicit_token_must_be_that_of_the_first_start(bench):
    await bench.load(initial_cluster_token="first", **FLAGS)
    await bench.load(**FLAGS)
    assert "another cluster" in str(await bench.start(initial_cluster_token="second", **FLAGS))


@pytest.mark.parametrize("is_deletable", [False, True])
@on_bench
async def test_node_with_data_starts_whether_or_not_it_can_delete_a_request(bench, is_deletable):
    await bench.store()
    if is_deletable:
        bench.disk.write_atomic("/data/found", b"")
    else:
        bench.disk.make_dirs("/data/found/inner")
    await bench.load()
    assert bench.directory.has_request() != is_deletable


# A new member with etcd's flags.


def id_from_flags(bench):
    return next(member_id for member_id, name, _ in bench.config.members() if name == "a")


@pytest.mark.parametrize(
    ("earlier", "cause"), [(None, Cause.MISSING_DATA), ("other", Cause.MISSING_DATA), ("own", Cause.REMOVED)]
)
@on_bench
async def test_member_that_has_lost_its_data_stays_excluded_without_its_peers(bench, earlier, cause):
    own_id = id_from_flags(bench)
    if earlier:
        bench.directory.update_identity(exclusion=replace(REMOVAL, member_id=own_id + (earlier == "other")))
    bench.listed = [{"id": own_id, "clientURLs": ["http://a:2379"]}]
    assert isinstance(await bench.start(**FLAGS), AlreadyStarted)
    assert bench.directory.identity().exclusion.cause == cause
    bench.listed = []
    assert isinstance(await bench.start(**FLAGS), MemberRemoved if earlier == "own" else AlreadyStarted)
    assert not bench.directory.has_log()


@on_bench
async def test_exclusion_of_another_member_ends_with_the_start(bench):
    bench.directory.update_identity(exclusion=REMOVAL)
    loaded = await bench.load(**FLAGS)
    assert bench.directory.identity().exclusion is None and not bench.inquiries
    assert not loaded.is_joining and not bench.directory.has(PEERS)


@on_bench
async def test_member_does_not_bootstrap_on_data_that_has_appeared_during_its_wait(bench):
    bench.listed = [{"id": 5, "peerURLs": [URLS["a"]], "clientURLs": ["http://a:2379"]}]  # an earlier cluster
    assert await bench.start(seconds=1, **FLAGS) is None
    with pytest.raises(ConnectionRefusedError):  # two members must not wait for each other's responses
        await bench.inquire()
    await bench.store()
    bench.listed = []
    assert isinstance(await bench.wait(), BootstrapError) and "data has appeared" in str(bench.outcome)


@on_bench
async def test_member_does_not_bootstrap_before_its_discovery_has_succeeded(bench):
    assert not isinstance(await bench.start(discovery=f"{ELSEWHERE}/token", **FLAGS), LoadedMember)
    assert not bench.directory.has_log()


@pytest.mark.parametrize("has_data", [False, True])
@on_bench
async def test_loaded_member_has_its_ports_and_its_data_open(bench, has_data):
    if has_data:
        await bench.store()
    await bench.load(**FLAGS)
    (await bench.dialer.dial(URLS["a"])).close()
    with pytest.raises(BlockingIOError):
        bench.disk.lock(bench.directory.wal_lock)
    await bench.stop()
    bench.disk.lock(bench.directory.wal_lock).release()


async def test_start_generates_its_certificate_before_it_listens(tmp_path):
    world = client_world("test")  # a simulated host generates no certificate
    client_url, peer_url = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    config = MemberConfig(
        data_dir=str(tmp_path), client_tls=TlsSettings(auto=True), wal_segment_bytes=4096,
        listen_client_urls=(client_url,), listen_peer_urls=(), initial_advertise_peer_urls=(peer_url,),
    )  # fmt: skip
    for _ in ("bootstrap", "restart"):
        with closing(Listeners(world)) as listeners, ExitStack() as resources:
            loaded = await Starter(world, config, listeners, has_seen_cluster=False).start(resources)
        assert world.disk.exists(loaded.config.client_tls.cert_file)


# --force-new-cluster.


@on_bench
async def test_force_flag_takes_effect_only_after_a_start_without_it(bench):
    async def start(is_forced):
        loaded = await bench.load(seconds=30, force_new_cluster=is_forced, **FLAGS)
        assert bench.directory.identity().has_used_force_flag == is_forced
        return len(latest_members(loaded.recovered)), loaded.ignored_force_reason

    assert await start(True) == (3, "this member is new")
    assert "already set" in (await start(True))[1]
    moved = await bench.start(force_new_cluster=True, initial_advertise_peer_urls=(ELSEWHERE,), **FLAGS)
    assert isinstance(moved, BootstrapError) and "belongs at another address" in str(moved)
    await bench.load(initial_advertise_peer_urls=(ELSEWHERE,), **FLAGS)
    assert await start(False) == (3, "")
    bench.sim.kill("b")
    bench.sim.kill("c")
    assert await start(True) == (1, "")


@on_bench
async def test_force_flag_has_no_effect_while_the_others_have_a_leader(bench):
    async def querying(inquiry):  # as another member with the flag does
        reports.append(await bench.inquire())
        return running("b")

    reports = []
    await bench.store()
    bench.responses = {"b": querying, "c": running("c")}
    loaded = await bench.load(seconds=30, force_new_cluster=True)
    assert len(latest_members(loaded.recovered)) == 3 and loaded.ignored_force_reason
    assert reports[0].member_id == 1


# What a start records.


@pytest.mark.parametrize(
    ("flags", "voter_count", "origin", "is_raised"),
    [
        ({}, 1, 5, True),
        (FLAGS | {"is_embedded": True}, 1, 5, True),
        (FLAGS, 1, 5, False),
        ({}, 3, 5, False),
        ({}, 1, 0, False),
    ],
)
@on_bench
async def test_only_a_restored_sole_node_raises_its_revision(bench, flags, voter_count, origin, is_raised):
    await bench.store(MEMBERS[:voter_count], Incarnation(id=7, origin=origin))
    for _ in range(2):
        loaded = await bench.load(**flags)
        assert loaded.recovered.state.log.last_index == voter_count + 1 + 2 * is_raised


@pytest.mark.parametrize(("flags", "is_joining"), [({}, True), (FLAGS, False)])
@on_bench
async def test_join_outlasts_only_a_start_with_peers(bench, flags, is_joining):
    join = Join(1, Stage.LEARNER)
    await bench.store()
    bench.directory.update_identity(join=join)
    assert (await bench.load(**flags)).is_joining == is_joining
    assert bench.directory.identity().join == (join if is_joining else None)
    bench.directory.end_join()
    assert not (await bench.load(**flags)).is_joining


@on_bench
async def test_start_records_its_peers_unless_the_disk_rejects_that(bench):
    await bench.store()
    await bench.load()
    assert bench.directory.read(PEERS) == StoredPeers("a", URLS)
    await bench.load(**FLAGS)
    assert bench.directory.read(PEERS) is None
    bench.directory.remove(PEERS)
    bench.disk.make_dirs("/data/member/peers/inner")
    await bench.load()


@pytest.mark.parametrize("changes", [{}, {"member_id": 2}, {"incarnation": Incarnation(id=8)}])
@on_bench
async def test_start_keeps_only_the_record_of_this_voter(bench, changes):
    await bench.store()
    bench.directory.write(VOTER, replace(OWN_VOTER, **changes))
    await bench.load()
    assert bench.directory.has(VOTER) == (not changes)


# Damage.


async def store_damaged(bench, place):
    """Store the data of a voter, with a flipped byte in the header of its WAL or in its first record."""
    await bench.store()
    bench.directory.write(VOTER, OWN_VOTER)
    [path] = bench.directory.segments(bench.directory.wal)
    data = bytearray(bench.disk.read(path))
    data[20 if place == "header" else data.index(URLS["a"].encode())] ^= 1
    bench.disk.write_atomic(path, bytes(data))


@pytest.mark.parametrize("place", ["header", "record"])
@on_bench
async def test_damage_is_reported_with_etcds_flags(bench, place):
    await store_damaged(bench, place)
    assert isinstance(await bench.start(**FLAGS), Damaged) and ".wal" in str(bench.outcome)


@pytest.mark.parametrize("place", ["header", "record"])
@on_bench
async def test_damaged_node_records_its_request_first_and_moves_its_data_last(bench, place):
    async def leader(inquiry):
        if inquiry.url:
            assert bench.directory.read(VOTER).has_requested_removal(inquiry.url)
        return "not now" if inquiry.url else running("b")

    async def has_removed(inquiry):
        return running("b", has_removed_sender=True) if inquiry.sender == 1 else empty("b")

    await store_damaged(bench, place)
    bench.responses["b"] = leader
    assert await bench.start(seconds=2) is None and bench.reason == "not now"
    assert ".wal" in bench.directory.read(VOTER).damage and (await bench.inquire()).is_damaged
    bench.respond(running("b"))
    assert await bench.wait(2) is None and "not final" in bench.reason and bench.directory.has_log()
    bench.responses = {"b": has_removed, "c": empty("c")}
    assert await bench.wait() is None and "now in /data/member.damaged" in bench.reason
    assert not bench.directory.has_log() and (await bench.inquire()).member_id != 1


@pytest.mark.parametrize(
    ("response", "seconds", "reason"),
    [(running("b", has_removed_sender=True), 0, "it was removed"), (silent, 60, "no leader to replace it")],
    ids=["removed by an operator", "no leader"],
)
@on_bench
async def test_damaged_node_gives_up_and_keeps_its_data(bench, response, seconds, reason):
    await store_damaged(bench, "header")
    bench.responses["b"] = response
    error = await bench.start(seconds=70, election_timeout_ms=2000)
    assert isinstance(error, Damaged) and seconds < bench.sim.now < seconds + 1
    assert bench.directory.has_log() and bench.directory.read(VOTER) == OWN_VOTER
    assert reason in str(error)


@on_bench
async def test_damaged_node_waits_for_a_slow_peer_with_another_incarnation(bench):
    async def slow(inquiry):
        await bench.sim.sleep(3)
        return running("c", cluster_id=CLUSTER + 1)

    await store_damaged(bench, "header")
    bench.responses = {"b": running("b"), "c": slow}
    assert "another incarnation" in str(await bench.start(seconds=5, election_timeout_ms=2000))
    assert not any(inquiry.url for inquiry in bench.inquiries)


@on_bench
async def test_damaged_node_that_cannot_record_its_request_sends_none(bench, monkeypatch):
    def fail(*arguments):
        raise OSError("Input/output error")

    await store_damaged(bench, "header")
    monkeypatch.setattr(type(bench.disk), "write_atomic", fail)
    bench.respond(running("b"))
    assert "cannot record its request" in str(await bench.start())
    assert not any(inquiry.url for inquiry in bench.inquiries)


@on_bench
async def test_removal_that_the_peers_report_continues_a_requested_repair(bench):
    async def has_removed(inquiry):
        return running("b", has_removed_sender=True) if inquiry.sender == 1 else "it is down"

    await bench.store()
    bench.directory.write(VOTER, replace(REQUESTER, requester_url=ELSEWHERE))
    bench.responses["b"] = has_removed
    assert await bench.start(**MOVED) is None and bench.directory.has_kept_copy()


# The exit.

FINAL = "noticed confirmed"
NO_REPAIR = replace(REMOVAL, is_no_repair=True)


@pytest.mark.parametrize(
    ("facts", "kind", "stored", "error"),
    [
        ("", Done, None, None),
        ("noticed", Done, None, None),
        (FINAL, Exclude, REMOVAL, None),
        ("superseded", Exclude, Cause.SUPERSEDED, MemberRemoved),
        ("inconsistent", Exclude, Cause.INCONSISTENT_DATA, InconsistentData),
        ("requester noticed", AwaitRestart, None, Damaged),
        (f"requester {FINAL}", AwaitRestart, REMOVAL, Damaged),
        (f"requester {FINAL} reported_reason", Exclude, NO_REPAIR, None),
        (f"requester {FINAL} applied_reason", Exclude, NO_REPAIR, None),
        ("learner noticed", Done, None, None),
        ("learner noticed applied", Rejoin, None, None),
    ],
)
@on_bench
async def test_exit_stores_what_the_replica_has_learned(bench, facts, kind, stored, error):
    facts = facts.split()
    replica = idle_replica(bench.world)
    replica.guard.is_superseded = "superseded" in facts
    replica.removal.is_no_repair = "reported_reason" in facts
    for event in set(FINAL.split()) & set(facts):
        getattr(replica.removal, event).set()
    if "applied" in facts:
        replica.machine.members.load([], [1])
    if "applied_reason" in facts:
        replica.machine.members.removal_reasons[1] = RemovalReason.OTHER
    bench.directory.update_identity(token="", join=Join(1, Stage.LEARNER) if "learner" in facts else None)
    bench.directory.write(VOTER, REQUESTER if "requester" in facts else OWN_VOTER)
    errors = [OSError("other"), *[InconsistentData("differs")] * ("inconsistent" in facts)]

    decision = record_exit(bench.world, bench.config, replica, errors)
    identity = bench.directory.identity()
    assert type(decision) is kind
    assert (identity.exclusion.cause if isinstance(stored, Cause) else identity.exclusion) == stored
    assert (identity.stage_of(1) == Stage.EVICTED) == (kind is Rejoin)
    if error is None:
        raise_for_exit(bench.config, decision)
    else:
        with pytest.raises(error, match="Start it again" if error is Damaged else None):
            raise_for_exit(bench.config, decision)


@on_bench
async def test_exit_without_a_removal_reads_no_file(bench):
    bench.disk.make_dirs("/data/member")
    bench.disk.write_atomic("/data/member/identity", b"damaged")
    assert record_exit(bench.world, bench.config, idle_replica(bench.world), []) == Done()
