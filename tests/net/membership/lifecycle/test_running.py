"""A running member leaves, publishes its address, and searches for its cluster, among scripted nodes."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace

from tercet.core import rpc_errors
from tercet.core.errors import Damaged, OutcomeUnknown, Rejected
from tercet.core.incarnation import Claim
from tercet.core.lifecycle import NodeReport
from tercet.core.members import MEMBERSHIP_CHANGING, MemberView
from tercet.core.repair import StoredVoter
from tercet.core.wire.peer import Inquiry
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.quorum_advice import LOST_QUORUM_ADVICE
from tercet.net.config.side_files import VOTER
from tercet.net.membership.bootstrap import BootstrapError
from tercet.net.membership.exclusion import stored_move
from tercet.net.membership.lifecycle.inquiries import QUIET_SECONDS

from tests.support.net.lifecycle_bench import (
    CLAIM,
    OTHER_CLAIM,
    PEER_TIMEOUT,
    LifecycleBench,
    on_bench,
    run,
    url_of,
)

LEAVE_SECONDS = 15  # two request timeouts
OWN_REMOVAL = rpc.MemberRemoveRequest(ID=1).SerializeToString()


def store_voter(bench: LifecycleBench) -> None:
    bench.world.disk.make_dirs(bench.config.paths.member)
    bench.config.directory(bench.world).write(VOTER, StoredVoter(9, 1, CLAIM.incarnation))


def has_voter(bench: LifecycleBench) -> bool:
    return bench.config.directory(bench.world).has(VOTER)


@on_bench
async def test_report_has_the_state_of_the_member(bench: LifecycleBench) -> None:
    async def inquire() -> NodeReport:
        response: Any = await bench.lifecycle.respond(Inquiry(0, 2, ""))
        return msgspec.msgpack.decode(response.report, type=NodeReport)

    report = await inquire()
    assert (report.is_running, report.has_leader, report.is_damaged, report.revision) == (
        True,
        False,
        False,
        1,
    )
    await bench.lead()
    bench.nodes[2].log = bench.nodes[3].log = "hung"
    bench.put(b"uncommitted")
    bench.replica.integrity.report(Damaged("a row"))
    await bench.settle()
    report = await inquire()
    assert report.has_leader and report.is_damaged and not report.has_removed_sender
    assert report.members_index == report.last_index - 1


@on_bench
async def test_request_for_a_repair_names_this_member_and_its_address(bench: LifecycleBench) -> None:
    await bench.follow()
    await bench.lifecycle.request_repair()
    assert bench.leader_calls == [("member/apply", msgspec.msgpack.encode((1, url_of(1))))]


@pytest.mark.parametrize(
    ("responses", "error"),
    [
        ("confirms", None),
        ("rejects times-out confirms", None),
        ("rejects", Rejected),
        ("times-out rejects", OutcomeUnknown),
        ("rejects times-out rejects", OutcomeUnknown),
        ("rejects hangs", OutcomeUnknown),
        ("accepts rejects", OutcomeUnknown),
        ("rejects-after-removal", OutcomeUnknown),
    ],
)
@on_bench
async def test_departure_is_rejected_only_if_no_request_can_have_removed_the_member(
    bench: LifecycleBench, responses: str, error: type[Exception] | None
) -> None:
    """The leader repeats its last response."""
    script = responses.split()

    async def respond() -> None:
        response = script[min(len(bench.leader_calls), len(script)) - 1]
        assert bench.lifecycle.is_leaving
        if response == "confirms":
            bench.replica.removal.confirm()
        elif response == "rejects-after-removal":
            bench.replica.removal.on_applied(is_leader=False)
        elif response == "hangs":
            await trio.sleep_forever()
        elif response == "times-out":
            raise rpc_errors.TIMEOUT.fresh()
        if response.startswith("rejects"):
            raise MEMBERSHIP_CHANGING.fresh()

    store_voter(bench)
    await bench.follow()
    bench.respond_as_leader = respond
    started_at = bench.clock.monotonic()
    assert not bench.lifecycle.is_leaving
    if error is None:
        await bench.lifecycle.leave()
        assert bench.clock.monotonic() - started_at < len(script) * PEER_TIMEOUT / 2
    else:
        with pytest.raises(error, match="timed out" if "hangs" in script else "is changing") as raised:
            await bench.lifecycle.leave()
        assert LOST_QUORUM_ADVICE not in str(raised.value)
        assert bench.clock.monotonic() - started_at == pytest.approx(LEAVE_SECONDS, abs=0.1)
    assert has_voter(bench) == (error is not None)
    assert set(bench.leader_calls) == {("member/leave", OWN_REMOVAL)}
    assert len(bench.leader_calls) <= (
        1 if "rejects-after-removal" in script else 2 * LEAVE_SECONDS / PEER_TIMEOUT + 1
    )


@pytest.mark.parametrize("applied_voters", [3, 1])
@on_bench
async def test_member_without_a_leader_cannot_leave(bench: LifecycleBench, applied_voters: int) -> None:
    bench.members.load(bench.members.all()[:applied_voters], ())  # it may have missed the addition of others
    with pytest.raises(Rejected, match="is still a member") as raised:
        await bench.lifecycle.leave()
    assert LOST_QUORUM_ADVICE in str(raised.value)


@pytest.mark.parametrize("voters", [2, 3])
@pytest.mark.parametrize("is_leader", [False, True])
def test_only_a_leader_steps_aside_and_only_once(is_leader: bool, voters: int) -> None:
    requests = []

    async def step_aside(payload: bytes) -> bytes:
        requests.append(payload)
        raise rpc_errors.TIMEOUT.fresh()

    async def test(bench: LifecycleBench) -> None:
        bench.calls.register("member/step-aside", step_aside)
        await (bench.lead() if is_leader else bench.follow())
        bench.nodes[2].problem = "has a full disk"
        with pytest.raises(Rejected if is_leader else OutcomeUnknown) as raised:
            await bench.lifecycle.leave()
        assert requests == [OWN_REMOVAL] * is_leader
        assert ("needs a client port" in str(raised.value)) == is_leader

    run(test, voters)


@pytest.mark.parametrize(("removed", "seconds"), [((), 0), ((2,), 2 * PEER_TIMEOUT)])
def test_last_voter_keeps_its_data_and_waits_for_one_that_has_just_left(
    removed: tuple[int, ...], seconds: float
) -> None:
    async def test(bench: LifecycleBench) -> None:
        store_voter(bench)
        await bench.lead()
        bench.members.load(bench.members.all(), removed)
        started_at = bench.clock.monotonic()
        await bench.lifecycle.leave()
        assert bench.clock.monotonic() - started_at == pytest.approx(seconds, abs=0.1)
        assert has_voter(bench) and not bench.has_proposed_change()
        assert "the last voter cannot leave" in bench.warnings[-1]

    run(test, voters=1)


def test_last_voter_does_not_stop_after_a_promotion_during_its_wait() -> None:
    async def promote(bench: LifecycleBench) -> None:
        await trio.sleep(1.9 * PEER_TIMEOUT)
        bench.members.load([*bench.members.all(), MemberView(3, "c", (url_of(3),), peers=("x",))], (2,))

    async def test(bench: LifecycleBench) -> None:
        await bench.lead()
        bench.members.load(bench.members.all(), (2,))
        bench.nursery.start_soon(promote, bench)
        with pytest.raises(OutcomeUnknown):
            await bench.lifecycle.leave()

    run(test, voters=1)


@pytest.mark.parametrize(
    ("voters", "stored_url", "disabled", "is_updated"),
    [
        (3, url_of(1), "", False),
        (3, url_of(1).replace("http", "https"), "", True),
        (2, url_of(8), "", False),
        (2, url_of(8), "stored-address", True),
        (1, url_of(8), "", True),
    ],
)
def test_member_publishes_a_new_scheme_but_a_new_address_only_if_it_is_alone(
    voters: int, stored_url: str, disabled: str, is_updated: bool
) -> None:
    async def test(bench: LifecycleBench) -> None:
        bench.disable(disabled)
        await bench.lead()
        bench.edit_member(1, peer_urls=(stored_url,))
        last_index = bench.replica.state.log.last_index
        await bench.lifecycle.publish_address()
        assert bench.members.all()[0].peer_urls == (url_of(1) if is_updated else stored_url,)
        assert bench.replica.state.log.last_index == last_index + is_updated

    run(test, voters)


@on_bench
async def test_new_scheme_does_not_overwrite_the_concurrent_update_of_an_operator(
    bench: LifecycleBench,
) -> None:
    await bench.lead()
    await trio.sleep(QUIET_SECONDS)
    bench.edit_member(1, peer_urls=(url_of(1).replace("http", "https"),))
    bench.on_entry = lambda: bench.edit_member(1, peer_urls=(url_of(8),))
    await bench.lifecycle.publish_address()
    assert bench.members.all()[0].peer_urls == (url_of(8),) and "is changing" in bench.warnings[-1]


@pytest.mark.parametrize("state", ["leaderless", "follower", "stopped", "released", "noticed"])
@on_bench
async def test_member_queries_its_peers_only_while_it_needs_a_leader(
    bench: LifecycleBench, state: str
) -> None:
    bench.nodes[2].report = None
    if state == "follower":
        await bench.follow()
    elif state == "released":
        bench.replica.removal.release()
    elif state == "noticed":
        bench.replica.removal.on_applied(is_leader=False)
    bench.replica.has_stopped = state == "stopped"
    with trio.move_on_after(2 * QUIET_SECONDS + 2):
        await bench.lifecycle.run()
    warnings = [warning for warning in bench.warnings if "this member has no leader" in warning]
    is_searching = state in ("leaderless", "noticed")
    assert len(bench.nodes[2].inquiries) == 2 * is_searching
    # The first poll may fall into an ordinary election.
    assert [LOST_QUORUM_ADVICE in warning for warning in warnings] == [False, True] * is_searching
    assert all("cannot reach b" in warning for warning in warnings)


@pytest.mark.parametrize(
    ("changes", "is_removed"),
    [({}, True), ({"is_no_repair": True}, True), ({"cluster_id": 8}, False), ({"claim": OTHER_CLAIM}, False)],
    ids=str,
)
@on_bench
async def test_member_accepts_its_removal_only_from_its_own_incarnation(
    bench: LifecycleBench, changes: dict[str, Any], is_removed: bool
) -> None:
    bench.nodes[2].report = None
    bench.nodes[3].report = bench.report_of(3, has_removed_sender=True, **changes)
    with trio.move_on_after(QUIET_SECONDS + 1):
        await bench.lifecycle.run()
    removal = bench.replica.removal
    assert (removal.confirmed.is_set(), removal.is_no_repair) == (is_removed, "is_no_repair" in changes)
    assert any("has no leader" in warning for warning in bench.warnings) != is_removed


@pytest.mark.parametrize(
    ("situation", "is_stopped", "is_recorded"),
    [
        ("moved", True, True),
        ("own log has the move", True, False),
        ("not moved", False, False),
        ("peer has no leader", False, False),
        ("peer is not ahead", False, False),
        ("has had a leader", False, False),
        ("stored-address", False, False),
    ],
)
@on_bench
async def test_member_that_has_started_at_its_old_address_stops(
    bench: LifecycleBench, situation: str, is_stopped: bool, is_recorded: bool
) -> None:
    own, *others = bench.members.all()
    moved = own if situation == "not moved" else replace(own, peer_urls=(url_of(8),))
    bench.nodes[2].report = None
    bench.nodes[3].report = bench.report_of(
        3, members=(moved, *others), members_index=int(situation != "peer is not ahead"),
        has_leader=situation != "peer has no leader",
    )  # fmt: skip
    if situation.startswith(("own log", "peer")):
        bench.edit_member(1, peer_urls=moved.peer_urls)
    bench.replica.leader_changes = int(situation == "has had a leader")
    bench.disable(situation if situation == "stored-address" else "")
    errors = []
    with trio.move_on_after(QUIET_SECONDS + 1):
        try:
            await bench.lifecycle.run()
        except BootstrapError as error:
            errors.append(str(error))
    assert [f"this data belongs at {url_of(8)}" in error for error in errors] == [True] * is_stopped
    assert bool(stored_move(bench.world, bench.config, 1)) == is_recorded


@on_bench
async def test_leaderless_member_stops_for_a_recovered_peer(bench: LifecycleBench) -> None:
    bench.nodes[2].report = bench.report_of(2, claim=Claim(CLAIM.incarnation.recovered(5, 0), True))
    bench.nodes[3].report = None
    bench.nursery.start_soon(bench.lifecycle.run)
    await bench.until(lambda: bench.replica.guard.is_superseded, 30)
