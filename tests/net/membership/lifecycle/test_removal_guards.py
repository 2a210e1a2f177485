"""Each check of the leader before it removes a voter: for its repair, for an empty namesake, or as it leaves.

A rejected removal must not even reach the log, where a later leader could commit it.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations_with_replacement
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from tercet.core.errors import Damaged
from tercet.core.lifecycle import ABSENT_TIMEOUTS, NodeReport
from tercet.core.raft.types import HeartbeatRequest
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.peer import HelloReject, Inquiry
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.net.lifecycle_bench import (
    OTHER_CLAIM,
    PEER_TIMEOUT,
    LifecycleBench,
    Node,
    on_bench,
    run,
    url_of,
)

TARGET = 2  # the voter "b", whose removal is requested
EMPTY = 7  # an empty node with the name "b"
ABSENT_SECONDS = ABSENT_TIMEOUTS * PEER_TIMEOUT
REQUESTERS = ["damaged", "namesake"]


async def prepare(bench: LifecycleBench, requester: str) -> int:
    """Arrange all conditions for the removal of ``TARGET``, and return the ID of the requesting node."""
    await bench.lead()
    target = bench.nodes[TARGET]
    if requester == "damaged":
        target.report = bench.report_of(TARGET, is_damaged=True)
        bench.verified_for.add(TARGET)
        return TARGET
    target.report = None
    target.silent_seconds = ABSENT_SECONDS
    peers = bench.peers | {"b": url_of(EMPTY)}
    await bench.add_node(EMPTY, Node(NodeReport("b", peers, url_of(EMPTY), EMPTY)))
    return EMPTY


async def request(bench: LifecycleBench, node_id: int) -> str:
    """Send the request of a node, and return the reason for its rejection, or ""."""
    response = await bench.lifecycle.respond(Inquiry(0, node_id, url_of(node_id)))
    return response.reason if isinstance(response, HelloReject) else ""


def check_removal(bench: LifecycleBench, is_expected: object) -> None:
    assert list(bench.members.removed) == ([TARGET] if is_expected else [])
    assert bench.has_proposed_change() == bool(is_expected)


def change_report(bench: LifecycleBench, node_id: int, **changes: Any) -> None:
    node = bench.nodes[node_id]
    assert node.report is not None
    node.report = replace(node.report, **changes)


OTHER_VOTERS = [
    *combinations_with_replacement(["stores", "late", "hung", "down"], 1),
    *combinations_with_replacement(["stores", "late", "hung"], 2),
    *combinations_with_replacement(["stores", "hung"], 3),
    ("stores", "late", "down"),
]


@pytest.mark.parametrize("others", OTHER_VOTERS, ids="-".join)
@pytest.mark.parametrize("target", ["stores", "down"])
@pytest.mark.parametrize("requester", REQUESTERS)
def test_voter_is_removed_only_if_most_others_store_a_new_entry(
    requester: str, target: str, others: tuple[str, ...]
) -> None:
    """Each voter has stored all earlier entries. The leader is one of the others."""

    async def test(bench: LifecycleBench) -> None:
        node_id = await prepare(bench, requester)
        for node, log in zip(bench.nodes.values(), [target, *others], strict=False):
            node.log = log
        storing = 1 + others.count("stores") + others.count("late")
        can_commit = 2 * (storing + (target == "stores")) > 2 + len(others)
        has_quorum = can_commit and 2 * storing > 1 + len(others)
        assert bool(await request(bench, node_id)) != has_quorum
        check_removal(bench, has_quorum)

    run(test, voters=2 + len(others))


@pytest.mark.parametrize("requester", REQUESTERS)
@on_bench
async def test_each_request_needs_its_own_new_entry(bench: LifecycleBench, requester: str) -> None:
    node_id = await prepare(bench, requester)
    bench.on_entry = lambda: bench.edit_member(3, peer_urls=(url_of(8),))
    assert "membership is changing" in await request(bench, node_id)  # after the quorum was confirmed
    bench.nodes[3].log = "hung"
    started_at = bench.clock.monotonic()
    assert "no quorum of the other voters" in await request(bench, node_id)
    assert bench.clock.monotonic() - started_at < 2.2 * PEER_TIMEOUT and not bench.members.removed


def depose(bench: LifecycleBench) -> None:
    bench.receive(HeartbeatRequest(sender=3, to=1, term=bench.replica.term + 1, leader_commit=0))


def use_etcd_flags(bench: LifecycleBench) -> None:
    for member in bench.members.all():
        bench.edit_member(member.id, peers=())


#: Each gets the bench and the ID of the requesting node.
CHANGES: dict[str, Callable[[LifecycleBench, int], object]] = {
    "node stops": lambda bench, node: setattr(bench.nodes[node], "report", None),
    "node is intact": lambda bench, node: change_report(bench, node, is_damaged=False, cluster_id=9),
    "node has another ID": lambda bench, node: change_report(bench, node, member_id=3),
    "node has another URL": lambda bench, node: change_report(bench, node, url=url_of(8)),
    "node is recovered": lambda bench, node: change_report(bench, node, claim=OTHER_CLAIM),
    "leader finds damage": lambda bench, _: bench.replica.integrity.report(Damaged("a row")),
    "leader is not verified": lambda bench, _: bench.verified_for.clear(),
    "leader is deposed": lambda bench, _: depose(bench),
    "members have etcd's flags": lambda bench, _: use_etcd_flags(bench),
    "voter connects": lambda bench, _: setattr(bench.nodes[TARGET], "silent_seconds", 0),
}
#: The moments of a change: before the request, at a query of the node or of the voter, or at the new entry.
BEFORE = ["before"]
ALWAYS = ["before", "entry"]


@pytest.mark.parametrize(
    ("requester", "change", "moment", "reason"),
    [
        (requester, change, moment, reason)
        for requester, change, moments, reason in [
            ("damaged", "node stops", ALWAYS, "cannot reach this node"),
            ("damaged", "node is intact", ALWAYS, "finds another node"),
            ("damaged", "node has another ID", ALWAYS, "finds another node"),
            ("damaged", "node has another URL", ALWAYS, "finds another node"),
            ("damaged", "node is recovered", ALWAYS, "another incarnation"),
            ("damaged", "leader finds damage", ALWAYS, "is damaged"),
            ("damaged", "leader is not verified", BEFORE, "verifying its own data"),
            ("damaged", "leader is deposed", ["second query"], "not leader"),
            ("damaged", "members have etcd's flags", BEFORE, "this cluster have not been started with peers"),
            ("namesake", "node stops", BEFORE, "cannot reach this node"),
            ("namesake", "node is intact", BEFORE, "finds another node"),
            ("namesake", "node has another ID", BEFORE, "finds another node"),
            ("namesake", "node has another URL", BEFORE, "finds another node"),
            ("namesake", "voter connects", ["before", "query of voter"], "is already a member"),
            ("namesake", "voter connects", ["entry"], ""),
        ]
        for moment in moments
    ],
)
@on_bench
async def test_change_before_or_during_the_checks_prevents_the_removal(
    bench: LifecycleBench, requester: str, change: str, moment: str, reason: str
) -> None:
    node_id = await prepare(bench, requester)
    target = bench.nodes[TARGET]
    last_index = bench.replica.state.log.last_index

    def apply(*_: object) -> None:
        CHANGES[change](bench, node_id)

    if moment == "before":
        apply()
    elif moment == "entry":
        bench.on_entry = apply
    else:
        count = 2 if moment == "second query" else 1
        target.on_inquiry = lambda _: len(target.inquiries) == count and apply()
    rejection = await request(bench, node_id)
    assert reason in rejection and bool(reason) == bool(rejection)
    check_removal(bench, False)
    if moment == "before":  # a node repeats its request for as long as it waits
        assert bench.replica.state.log.last_index == last_index


@pytest.mark.parametrize("requester", REQUESTERS)
@on_bench
async def test_removal_applies_only_to_the_checked_membership(bench: LifecycleBench, requester: str) -> None:
    node_id = await prepare(bench, requester)
    bench.nodes[node_id].on_inquiry = lambda _: bench.edit_member(3, peer_urls=(url_of(8),))
    assert "membership is changing" in await request(bench, node_id)
    assert not bench.members.removed
    assert not await request(bench, node_id) and TARGET in bench.members.removed


@pytest.mark.parametrize("requester", REQUESTERS)
@on_bench
async def test_only_the_removal_of_a_damaged_voter_is_recorded_as_a_repair(
    bench: LifecycleBench, requester: str
) -> None:
    bench.members._records_reasons = lambda: True
    node_id = await prepare(bench, requester)
    assert not await request(bench, node_id)
    response: Any = await bench.lifecycle.respond(Inquiry(0, TARGET, ""))
    report = msgspec.msgpack.decode(response.report, type=NodeReport)
    assert report.has_removed_sender and report.is_no_repair == (requester == "namesake")
    assert report.is_running and report.has_leader and report.members_index == bench.replica.applied_index
    assert not await request(bench, node_id)  # a namesake now joins
    assert [member.id for member in bench.members.all()] == [1, 3, *{node_id} - {TARGET}]


@pytest.mark.parametrize(
    ("silent_seconds", "changes", "is_absent"),
    [
        (ABSENT_SECONDS, None, True),
        (ABSENT_SECONDS - 0.1, None, False),
        (60, {}, False),
        (60, {"is_running": False}, False),
        (60, {"is_damaged": True}, False),
        (60, {"is_damaged": True, "is_running": False}, True),
        (60, {"cluster_id": 0}, False),
        (60, {"cluster_id": 8}, True),
        (60, {"claim": OTHER_CLAIM}, True),
        (60, {"member_id": 8}, True),
        (60, {"rivals": ("a",)}, True),
    ],
    ids=str,
)
@on_bench
async def test_namesake_replaces_only_a_silent_voter_that_cannot_return(
    bench: LifecycleBench, silent_seconds: float, changes: dict[str, Any] | None, is_absent: bool
) -> None:
    """``changes`` describes the node at the voter's second address. The first has a damaged copy."""
    await prepare(bench, "namesake")
    await bench.add_node(8, Node(bench.report_of(TARGET, is_damaged=True, is_running=False)))
    bench.edit_member(TARGET, peer_urls=(url_of(8), url_of(TARGET)))
    bench.nodes[TARGET].silent_seconds = silent_seconds
    bench.nodes[TARGET].report = None if changes is None else bench.report_of(TARGET, **changes)
    assert bool(await request(bench, EMPTY)) != is_absent
    check_removal(bench, is_absent)
    assert bool(bench.nodes[TARGET].inquiries) == (silent_seconds >= ABSENT_SECONDS)


@pytest.mark.parametrize("is_absent", [False, True])
@on_bench
async def test_node_evicts_a_joining_one_only_if_that_is_absent(
    bench: LifecycleBench, is_absent: bool
) -> None:
    await bench.lead()
    for node_id, name in ((7, "x"), (8, "y")):
        report = NodeReport(name, bench.peers | {name: url_of(node_id)}, url_of(node_id), node_id)
        await bench.add_node(node_id, Node(report, log="down"))
    bench.nodes[3].log = "hung"  # the removal of a learner needs no check of the voters
    assert not await request(bench, 7)
    bench.nodes[7].report = None
    bench.nodes[7].silent_seconds = 60 if is_absent else 0
    last_index = bench.replica.state.log.last_index
    assert bool(await request(bench, 8)) != is_absent
    assert list(bench.members.removed) == [7] * is_absent
    assert bench.replica.state.log.last_index == last_index + is_absent


@pytest.mark.parametrize(("voters", "is_admitted"), [(1, False), (2, True)])
def test_sole_leader_at_a_new_address_admits_no_node(voters: int, is_admitted: bool) -> None:
    async def test(bench: LifecycleBench) -> None:
        await bench.lead()
        bench.edit_member(1, peer_urls=(url_of(8),), peers=("a", "b", "x"))
        await bench.add_node(7, Node(NodeReport("x", bench.peers | {"x": ""}, url_of(7), 7), log="down"))
        assert ("has yet to store its address" in await request(bench, 7)) != is_admitted
        bench.edit_member(1, peer_urls=(url_of(1),))
        assert not await request(bench, 7) and bench.members.get(7)

    run(test, voters)


@pytest.mark.parametrize(
    ("problem", "silent_seconds", "disabled", "may_leave"),
    [
        ("", 0, "", True),
        ("has a full disk", 0, "", False),
        ("has a full disk", 0, "fit-voters", True),
        ("does not respond", 3, "fit-voters", False),
    ],
)
@on_bench
async def test_voter_leaves_only_if_the_others_are_a_quorum(
    bench: LifecycleBench, problem: str, silent_seconds: float, disabled: str, may_leave: bool
) -> None:
    bench.disable(disabled)
    payload = rpc.MemberRemoveRequest(ID=TARGET).SerializeToString()
    with pytest.raises(RpcError, match="not leader"):
        await bench.calls.serve("member/leave", payload)
    await bench.lead()
    bench.nodes[3].problem = problem
    bench.nodes[3].silent_seconds = silent_seconds
    if may_leave:
        for _ in range(2):  # a repetition has no effect
            await bench.calls.serve("member/leave", payload)
    else:
        with pytest.raises(RpcError, match="would have no quorum"):
            await bench.calls.serve("member/leave", payload)
    check_removal(bench, may_leave)
