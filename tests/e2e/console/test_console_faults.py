"""The console while members are paused, killed and restarted, and while the quorum is lost."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from tercet.core import rpc_errors
from tercet.core.remote.keys import Address

from tests.support.e2e.console_page import (
    CONTENT,
    FRESHNESS,
    OUTCOME,
    TEXT,
    allow_changes,
    assert_fits,
    call,
    click,
    expect,
    expect_text,
    put,
    put_v2,
    replace_text,
    stored,
    visit,
)
from tests.support.e2e.damage import cluster_with_peers, damage
from tests.support.e2e.processes import HOST, Cluster, Member, free_ports, wait_until
from tests.support.e2e.shop_machine import FLAGS, order_request
from tests.support.plugins.tiers import nightly_except
from tests.support.reports.browser import Browser

pytestmark = pytest.mark.needs("chromium")

VIEW_AND_PLAYER = f"({TEXT} + document.getElementById('player')?.contentDocument?.body?.textContent)"
#: Each view's URL, and what it shows while two members are down. None means that it is marked as stale.
VIEWS = {
    "members": ("members", "Quorum lost: 1 of 3"),
    "keys": ("keys?key=marker", None),
    "v2": ("keys?api=v2&key=/marker", None),
    "leases": ("leases", None),
    "raft": ("raft", "is unreachable"),
    "services": ("services", None),
    "machines": ("machines", None),
    "top": ("top", "1 of 3 members"),
    "served": ("served", None),
}
#: Records the size of each file that the page offers, instead of saving it.
RECORD_DOWNLOADS = "globalThis.sizes = []; URL.createObjectURL = blob => `#${sizes.push(blob.size)}`; 0"
_numbers = count(100)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(
        tmp_path_factory.mktemp("faults"), 3, flags=["--enable-ui", "--enable-v2", *FLAGS]
    ) as running:
        yield running


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1366, 768) as browser:
        yield browser


@contextmanager
def paused(member: Member) -> Iterator[None]:
    assert member.process is not None
    member.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        member.process.send_signal(signal.SIGCONT)


@contextmanager
def killed(member: Member) -> Iterator[None]:
    member.stop(signal.SIGKILL)
    try:
        yield
    finally:
        member.start()


def change_data(member: Member, view: str) -> str:
    """Change what a view shows, and return a text that it shows only afterward, or in a healthy cluster."""
    wait_until(f"{member.name} is healthy", member.healthy)
    number = next(_numbers)
    marker = f"mark{number}"
    match view:
        case "members":
            return "Healthy: 3 of 3"
        case "top":
            return "3 of 3 members"
        case "keys":
            put(member, "marker", marker)
        case "v2":
            put_v2(member, "marker", marker)
        case "raft":
            put(member, marker, "")
        case "services":
            put(member, f"services/{marker}/10.0.0.1:80", "")
        case "leases":
            call(member, "lease/grant", ID=number, TTL=3600)
            put(member, f"{marker}/{number:x}", "", lease=number)
        case "served":
            call(member, "lease/grant", ID=number, TTL=3600)
            put(member, Address("Room", marker, 1, number).row(), "key web1:7", lease=number)
        case "machines":
            wait_until(
                "an order", lambda: member.http("/v3/machine/call", order_request(marker, "tea", 1, 3600))
            )
    return marker


@pytest.mark.parametrize("view", nightly_except(VIEWS, ["members"]))
def test_view_agrees_with_the_api_or_is_marked_and_recovers(
    cluster: Cluster, page: Browser, view: str
) -> None:
    fragment, without_quorum = VIEWS[view]
    cluster.wait_healthy()
    leader = cluster.leader()
    serving, follower = (member for member in cluster.members if member is not leader)

    def expect_current(text: str) -> None:
        expect(page, f"{FRESHNESS} === 'current' && {VIEW_AND_PLAYER}.includes('{text}')")

    def expect_marked() -> None:
        expect(page, f"{FRESHNESS} === 'stale' && document.getElementById('stale').innerText")
        assert "Healthy" not in page.evaluate(TEXT)

    text = change_data(leader, view)
    visit(page, serving, fragment)
    expect_current(text)

    for fault in (paused, killed):
        with fault(serving):
            expect_marked()
            text = change_data(leader, view)
        cluster.wait_healthy()
        expect_current(text)
    if view == "members":
        events = page.evaluate("document.getElementById('events').innerText")
        assert "serves this page is reachable again" in events
        assert f"{leader.name} is unreachable" not in events
        assert f"{follower.name} is unreachable" not in events

    with killed(follower), paused(leader):
        if without_quorum:
            expect_text(page, without_quorum, VIEW_AND_PLAYER)
        else:
            expect_marked()
            assert text in page.evaluate(TEXT)
    cluster.wait_healthy()
    expect_current(change_data(cluster.leader(), view))
    assert page.evaluate("problems") == []


def test_keys_are_read_without_a_quorum_and_marked_as_possibly_stale(cluster: Cluster, page: Browser) -> None:
    cluster.wait_healthy()
    serving, second, third = cluster.members
    put(serving, "config/colour", "blue")
    with paused(second), paused(third):
        visit(page, serving, "keys?prefix=config/&key=config/colour")
        expect(page, f"{CONTENT} === 'blue' && {FRESHNESS} === 'stale'")
        expect_text(page, "Possibly stale.", "document.getElementById('stale').innerText")
        assert page.evaluate("document.getElementById('key-count').innerText") == "1 key"
    expect(page, f"{FRESHNESS} === 'current'")


def test_save_that_times_out_has_an_unknown_outcome_and_can_be_repeated(
    cluster: Cluster, page: Browser
) -> None:
    cluster.wait_healthy()
    leader = cluster.leader()
    first, second = (member for member in cluster.members if member is not leader)
    put(leader, "unknown", "old")
    visit(page, leader, "keys?key=unknown")
    allow_changes(page)
    click(page, "Edit")
    replace_text(page, "new")
    # With only the followers stopped, the leader could step down before the request arrives.
    with paused(first), paused(second):
        with paused(leader):
            click(page, "Save")
            expect_text(page, "Saving the key: outcome unknown", OUTCOME)
        expect(page, "document.getElementById('stale').innerText.includes('quorum')")
        wait_until("the leader steps down", lambda: "leader" not in leader.status())
        click(page, "Save")
        expect_text(page, "outcome unknown for an earlier attempt", OUTCOME)
        assert "failed" not in page.evaluate(OUTCOME)
    cluster.wait_healthy()
    click(page, "Save")
    expect(page, "!document.getElementById('dialog').open")
    assert stored(leader, "unknown") == b"new"


def test_deletion_without_a_response_has_an_unknown_outcome(cluster: Cluster, page: Browser) -> None:
    cluster.wait_healthy()
    serving = cluster.members[0]
    put(serving, "doomed", "")
    visit(page, serving, "keys?key=doomed")
    allow_changes(page)
    click(page, "Delete")
    page.type("doomed")
    with killed(serving):
        page.press("Enter")
        expect_text(page, "Deleting the key: outcome unknown", OUTCOME)


def test_no_snapshot_is_offered_without_a_quorum(page: Browser, tmp_path: Path) -> None:
    with Cluster(tmp_path, flags=["--enable-ui"]) as cluster:
        [member] = cluster.members
        visit(page, member, "members")
        page.evaluate(RECORD_DOWNLOADS)
        click(page, "Take a snapshot")
        expect(page, "sizes.length === 1")
        assert page.evaluate("sizes[0] % 4096") == 32  # whole pages and the hash
        expect(page, "!document.querySelector('[aria-disabled=true]')")  # a pending action ignores clicks
        call(member, "cluster/member/add", peerURLs=[f"http://{HOST}:{free_ports(1)[0]}"])  # it never starts
        click(page, "Take a snapshot")
        expect_text(page, "snapshot save --allow-stale", "document.body.innerText")
        assert page.evaluate("sizes.length") == 1


def test_no_indefinite_error_of_a_member_counts_as_a_failure(cluster: Cluster, page: Browser) -> None:
    cluster.wait_healthy()
    visit(page, cluster.members[0], "members")

    def is_definite(error: rpc_errors.RpcError) -> bool:
        created = f"new api.RpcError({error.code.value}, {json.dumps(error.message)})"
        return bool(page.evaluate(f"import('/ui/scripts/api.js').then(api => {created}.isDefinite)"))

    unknown = [error for error in vars(rpc_errors).values() if isinstance(error, rpc_errors.RpcUnknown)]
    assert rpc_errors.TIMEOUT in unknown
    assert not any(map(is_definite, unknown))
    assert is_definite(rpc_errors.NO_LEADER) and is_definite(rpc_errors.PERMISSION_DENIED)


def test_summary_warns_of_a_repair_a_kept_copy_and_a_damaged_member(page: Browser, tmp_path: Path) -> None:
    summary = "document.getElementById('summary')"
    with cluster_with_peers(tmp_path, "--enable-ui") as cluster:
        observer, _, member = cluster.members
        visit(page, observer, "members")
        expect(page, f"{summary}.className === 'summary good'")

        damage(member)
        advice = "n3 has found damage in its database, and has removed itself for a repair. Start it again"
        for part in ("summary", "events"):
            expect_text(page, advice, f"document.getElementById('{part}').innerText")
        assert_fits(page)
        visit(page, observer, "members")
        expect_text(page, "n3 is among the peers, but is not a member")
        wait_until(f"{member.name} exits", lambda: not member.running())
        member.start()
        expect_text(page, "Healthy: 3 of 3")
        expect_text(page, f"n3 keeps damaged data in {member.data_dir}/member.damaged")
        expect(page, f"{summary}.className === 'summary warn'")
        assert "Start it again" not in page.evaluate(f"{summary}.innerText")

        damage(member)
        expect_text(page, "Degraded: 3 of 3 voters up, 1 damaged")
        expect_text(page, "n3 waits for its repair: it was damaged before")
        expect_text(page, "This voter does not count: it has a damaged database.")
        health = wait_until("the member is still healthy", lambda: member.http("/health"))
        assert health == {"health": "true", "reason": "DATABASE DAMAGED"}
