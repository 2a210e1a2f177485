"""The console shows the served classes, the owner of each key, and the open calls of each process."""

from __future__ import annotations

import json
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.core.remote.keys import Address

from tests.support.e2e.console_machines import (
    FLAGS,
    MARKUP,
    click_in,
    column,
    enable_auth,
    expect_column,
    find,
)
from tests.support.e2e.console_page import (
    FRESHNESS,
    TEXT,
    assert_fits,
    call,
    encoded,
    expect,
    expect_text,
    log_in,
    put,
    visit,
)
from tests.support.e2e.orders_machine import Room, Vault
from tests.support.e2e.processes import Cluster
from tests.support.reports.browser import Browser

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.costly]

PROCESS = f"{socket.gethostname()}:{os.getpid()}"
UNKNOWN = "Unknown: the process has not reported its calls."


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("served"), 3, flags=["--enable-ui"]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1280, 720) as browser:
        yield browser


def test_totals_and_search_cover_10000_keys(cluster: Cluster, page: Browser) -> None:
    member = cluster.leader()
    visit(page, member, "served")
    expect_text(page, "No process serves an object")
    # These rows are those of two dead processes whose lease has not expired.
    call(member, "lease/grant", ID=1, TTL=3600)
    rows = [Address("Agent", f"a/{number:04}", number % 2, number).row() for number in range(10_000)]
    for start in range(0, len(rows), 128):
        puts = [
            {"key": encoded(rows[number]), "value": encoded(f"key web{number % 2}:7"), "lease": 1}
            for number in range(start, min(start + 128, len(rows)))
        ]
        call(member, "kv/txn", success=[{"request_put": request} for request in puts])
    put(member, Address("Agent", "no lease", 0, 0).row(), "key web0:7")
    put(member, "tercet/serve/other", "", lease=1)
    expect_column(page, "Classes", ["10,000 keys in 2 processes"], 2)
    expect_column(page, "Classes", ["Unknown"], 3)
    expect_column(page, "Processes", [UNKNOWN] * 2, 3)

    find(page, "a/9999")
    expect(page, f"{column('Keys', 3)}.join().startsWith('web1:7') && {column('Keys', 3)}.length === 1")
    click_in(page, "Processes", "5,000 keys")
    expect_text(page, "1 to 25 of 5,000 keys in web0:7")
    click_in(page, "Keys", "Next")
    visit(page, member, page.evaluate("location.hash.slice(1)"))
    expect_column(page, "Keys", [f"a/{number:04}" for number in range(50, 100, 2)], 2)
    assert_fits(page)
    call(member, "lease/revoke", ID=1)
    expect_text(page, "No process serves an object")


async def test_open_calls_on_other_members_are_shown_or_unknown(cluster: Cluster, page: Browser) -> None:
    leader = cluster.leader()
    callee_member, caller_member = (member for member in cluster.members if member is not leader)

    def check_page(token: int) -> None:
        visit(page, leader, "served")
        expect_column(page, "Classes", ["3 running calls"], 3)
        expect_text(page, "Runs 3 calls of Room.listen")
        expect_text(page, "Waits for 3 calls of Room.listen")
        expect_column(page, "Processes", [PROCESS] * 2)
        expect_column(page, "Keys", [MARKUP], 2)
        assert page.evaluate(column("Keys", 3))[0].split() == [PROCESS, "token", str(token)]
        assert_fits(page)

    def check_page_without_member() -> None:
        expect_column(page, "Processes", ["No open calls"] * 2, 3)
        callee_member.stop(signal.SIGKILL)
        expect_text(page, f"No response from {callee_member.name}.")
        expect(page, f"{column('Processes', 3)}.sort().join() === 'No open calls,{UNKNOWN}'")
        expect_column(page, "Keys", [MARKUP, "gold"], 2)
        expect(page, f"{FRESHNESS} === 'current'")
        callee_member.start()
        expect_column(page, "Processes", ["No open calls"] * 2, 3)

    async with (
        tercet.connect(callee_member.endpoint) as callee,
        tercet.connect(caller_member.endpoint) as caller,
        callee.serve(Room(), MARKUP, ttl=600) as held,
    ):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(caller.at(MARKUP).call, Room.listen)
            await trio.to_thread.run_sync(check_page, held.revision)
            nursery.cancel_scope.cancel()
        async with caller.serve(Vault(), "gold", ttl=600):
            await trio.to_thread.run_sync(check_page_without_member)


async def test_user_sees_only_the_keys_and_calls_of_readable_classes(tmp_path: Path, page: Browser) -> None:
    def request(path: str, **options: str) -> Any:
        arguments = f"'/ui/{path}', {json.dumps(options)}"
        return page.evaluate(f"import('/ui/scripts/api.js').then(api => api.requestJson({arguments}))")

    def check_page() -> None:
        visit(page, member, "served")
        log_in(page, "ann", "secret")
        expect_column(page, "Processes", ["Runs 1 call of Room.listen\n\nWaits for 1 call of Room.listen"], 3)
        expect_column(page, "Keys", ["lobby"], 2)
        assert "You see only the classes" in page.evaluate(TEXT)
        served = request("served?page=1&class=Vault")
        calls = request("open-calls", body="")
        assert "Vault" not in json.dumps([served, calls])
        # The other client has nothing that this user may read, so not even its existence is revealed.
        (process,) = served["processes"]
        assert [report["endpoint"] for report in calls["processes"]] == [process["endpoint"]]

    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        enable_auth(member, [("READ", "tercet/serve/Room/"), ("READ", "tercet/serve/Vault/g")])
        async with (
            tercet.connect(member.endpoint, user="root", password="secret") as db,
            db.serve(Room(), "lobby", ttl=600),
            tercet.connect(member.endpoint, user="root", password="secret") as other,
            other.serve(Vault(), "gold", ttl=600),
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(db.at("gold").call, Vault.guard)
            nursery.start_soon(db.at("lobby").call, Room.listen)
            await trio.to_thread.run_sync(check_page)
            nursery.cancel_scope.cancel()
