"""Operators finish their work in the console: each action runs once, and each view names what it affects."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.core.trace import Step
from tercet.net.server.console import live_trace
from tercet.net.statemachine.admin.inspection import SKIPPED_MAX
from tercet.net.telemetry import flight_recorder
from tercet.reports.player.live import LivePlayer

from tests.support.e2e.console_page import (
    CONTENT,
    OUTCOME,
    TEXT,
    allow_changes,
    assert_fits,
    call,
    click,
    click_at,
    encoded,
    expect,
    expect_text,
    log_in,
    point_at,
    put,
    stored,
    visit,
)
from tests.support.e2e.mail_jobs import call_mail
from tests.support.e2e.mail_machine import CRAWLER_FLAGS, MAIL_FLAGS, Crawler
from tests.support.e2e.processes import CTL, Cluster, Member, wait_until
from tests.support.net.server.console_requests import live_trace_after_reads
from tests.support.reports.browser import Browser

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.costly]

FLAGS = ["--enable-ui", "--bcrypt-cost", "4", *MAIL_FLAGS, *CRAWLER_FLAGS]
NOTICE = "document.getElementById('notice').innerText"
DIALOG = "document.getElementById('dialog').innerText"
JOB_COUNT = "document.getElementById('job-count')?.innerText"
MARKUP = "<b>ann  lee</b>"
#: Makes the page's changes wait for ``release()``, and counts them in ``changes``.
HOLD_CHANGES = """{
  const send = fetch;
  const released = new Promise((resolve) => { window.release = resolve; });
  window.changes = 0;
  window.fetch = async (path, options) => {
    if (/call|txn/.test(path)) { changes++; await released; }
    return send(path, options);
  };
}"""


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("operations"), 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        wait_for_machines(member)
        yield member


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1280, 720) as browser:
        yield browser


def wait_for_machines(member: Member) -> None:
    machines = [{"machine": "mail"}, {"machine": "crawler"}]
    wait_until("both are active", lambda: all(member.http("/v3/machine/inspect", name) for name in machines))


def add_failed_jobs(member: Member, keys: range, group: str) -> None:
    call_mail(member, "send_many", keys.start, len(keys), group)
    bounces = [json.dumps([key, "mailbox full"]) for key in keys]
    call(member, "machine/call-many", calls=[{"machine": "mail", "method": "bounce", "arguments": bounces}])


def failed_keys(member: Member, group: str) -> list[int]:
    selection = {"part": "JOBS", "job_state": "failed", "job_group": group, "limit": 1000}
    response = call(member, "machine/inspect", machine="mail", field="outbox", **selection)
    return [int(job["item"]["key"]) for job in response.get("jobs", [])]


def add_worker(member: Member, machine: str, field: str, node: str, slots: int) -> int:
    lease = int(call(member, "lease/grant", TTL=3600)["ID"])
    arguments = json.dumps([lease, node, slots, [node]])
    call(member, "machine/call", machine=machine, method=f"{field}.join", arguments=arguments)
    return lease


def test_live_trace_has_the_leader_after_its_election_has_left_the_recording(
    page: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (flight_recorder, live_trace):
        monkeypatch.setattr(module, "STEPS_MAX", 60)
    trace = live_trace_after_reads(70)
    file = tmp_path / "live.html"
    file.write_bytes(LivePlayer().page(trace))
    page.open(f"{file.as_uri()}#999999999")
    roles = "[...document.querySelectorAll('.node')].map(node => node.dataset.role).sort().join()"
    expect(page, f"{roles} === 'follower,follower,leader'")
    steps = [record for record in trace.records if isinstance(record, Step)]
    assert sum(step.sequence == 0 for step in steps) == 3  # a further summary would claim a gap


def test_double_click_retries_one_job_and_rows_stay_under_the_pointer(member: Member, page: Browser) -> None:
    add_failed_jobs(member, range(1, 5), "twice")
    visit(page, member, "machines?name=mail&table=outbox&state=failed&group=twice")
    allow_changes(page)
    retry = "document.querySelector('#jobs-2 button')"
    page.evaluate(HOLD_CHANGES)
    point = point_at(page, retry)
    click_at(page, point)
    click_at(page, point)
    assert page.evaluate(f"[changes, {retry}.ariaDisabled]") == [1, "true"]
    page.evaluate("release()")
    expect(page, f"{JOB_COUNT} === '3 jobs'")

    # Neither the retry, nor a job that leaves above it, moves another row under the pointer.
    call_mail(member, "outbox.delete", 1)
    expect(page, f"{JOB_COUNT} === '2 jobs'")
    assert page.evaluate(f"document.elementFromPoint(...{list(point)}) === {retry}")
    click_at(page, point)
    click_at(page, point_at(page, "document.querySelector('#jobs-3 button')"), number=2)
    assert page.evaluate("changes") == 1
    assert "failed" not in page.evaluate(NOTICE)
    assert_fits(page)
    point_at(page, "document.querySelector('h1')")
    expect(page, "!document.querySelector('.gone')")
    assert failed_keys(member, "twice") == [3, 4]


def test_one_action_retries_the_failed_jobs_of_a_group(member: Member, page: Browser) -> None:
    add_failed_jobs(member, range(100, 103), "bob")
    add_failed_jobs(member, range(1000, 1300), MARKUP)
    visit(page, member, "machines?name=mail&table=outbox&state=failed")
    page.evaluate("document.querySelector('input[name=group]').focus()")
    page.type(MARKUP)
    page.press("Enter")
    expect(page, f"{JOB_COUNT} === '300 jobs'")
    allow_changes(page)
    assert_fits(page)
    click(page, "Retry all")
    expect_text(page, MARKUP, DIALOG)
    page.evaluate(HOLD_CHANGES.replace("/call|txn/.test(path)", "/changing/.test(options.body)"))
    click(page, "Retry all")
    expect(page, "changes === 1")
    assert page.evaluate("document.querySelector('dialog [type=submit]').ariaDisabled") == "true"
    assert_fits(page)
    call_mail(member, "outbox.delete", 1250)  # after the count
    page.evaluate("release()")
    expect_text(page, "Retried: 299 of 300 jobs. Skipped: 1,", NOTICE)
    expect(page, f"{JOB_COUNT} === '0 jobs'")
    assert (failed_keys(member, MARKUP), failed_keys(member, "bob")) == ([], [100, 101, 102])


def test_link_that_ends_inside_a_character_does_not_select_all_groups(member: Member, page: Browser) -> None:
    add_failed_jobs(member, range(200, 202), "caf\u00e9")
    visit(page, member, "machines?name=mail&table=outbox&state=failed&group=caf%C3")
    expect(page, JOB_COUNT)
    assert page.evaluate(JOB_COUNT) == "0 jobs"
    expect_text(page, 'failed, group "caf')


def test_filter_finds_a_group_after_many_other_jobs(tmp_path: Path, page: Browser) -> None:
    def add_other_jobs(first: int, count: int) -> None:
        for key in range(first, first + count, 1000):
            call_mail(member, "send_many", key, 1000, "other")

    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        wait_for_machines(member)
        call_mail(member, "send_many", 999_999, 1, "rare")
        add_other_jobs(0, SKIPPED_MAX)
        visit(page, member, "machines?name=mail&table=outbox&group=rare")
        expect(page, f"{JOB_COUNT} === '1 job'")
        assert "999999" in page.evaluate(TEXT)

        add_other_jobs(SKIPPED_MAX, 2 * SKIPPED_MAX)
        # A refresh during the additions may have read the list before the count, and still show the job.
        expect(page, f"{JOB_COUNT} === 'an unknown number of jobs' && !{TEXT}.includes('999999')")
        page.evaluate("document.querySelector('[data-part^=Jobs] .between button:last-child').click()")
        expect_text(page, "999999")


def test_paused_job_offers_each_resume_that_it_needs(member: Member, page: Browser) -> None:
    buttons = "[...document.querySelectorAll('.job-report button')].map(button => button.innerText).join()"
    call_mail(member, "send_many", 50, 1, "idle")
    for group in ("", "idle"):
        call_mail(member, "outbox.pause", group)
    visit(page, member, "machines?name=mail&table=outbox&key=50")
    allow_changes(page)
    expect(page, f"{buttons} === 'Resume table,Resume group,Delete'")
    assert_fits(page)
    for rest in ("Resume group,Delete", "Delete"):
        page.evaluate("document.querySelector('.job-report button').click()")
        expect(page, f"{buttons} === '{rest}'")


def test_rate_limited_job_shows_when_it_may_start(member: Member, page: Browser) -> None:
    add_worker(member, "crawler", "visits", "spider", 2)
    started_at = time.time()
    for number in (1, 2):
        call(member, "machine/call", machine="crawler", method="add", arguments=f'[{number}, "site{number}"]')
    visit(page, member, "machines?name=crawler&table=visits&key=2")
    expect_text(page, "has used up its rate")
    [job] = call(member, "machine/inspect", machine="crawler", field="visits", part="JOBS", prefix="2")[
        "jobs"
    ]
    assert started_at + 3590 < int(job["not_before_unix_ms"]) / 1000 < time.time() + 3610
    local_time = page.evaluate(f"new Date({job['not_before_unix_ms']}).toLocaleString()")
    expect_text(page, f"May start from\n{local_time}")
    assert_fits(page)


def test_revoke_names_the_worker_and_its_running_jobs(member: Member, page: Browser) -> None:
    for key in (71, 72):
        call_mail(member, "send", key, "News", MARKUP)
    call_mail(member, "outbox.pause", MARKUP)
    lease = add_worker(member, "mail", "outbox", MARKUP, 20)
    running = {"machine": "mail", "field": "outbox", "part": "JOBS", "job_state": "running"}

    def running_keys() -> list[str]:
        return [job["item"]["key"] for job in call(member, "machine/inspect", **running).get("jobs", [])]

    wait_until("both jobs run", lambda: {"71", "72"} <= set(running_keys()))
    visit(page, member, "leases")
    allow_changes(page)
    keys = running_keys()
    expect_text(page, f"worker {MARKUP} of mail.outbox, {len(keys)} running jobs")
    page.evaluate(f"document.getElementById('revoke-{lease}').click()")
    for text in (f"The worker {MARKUP} will be removed from mail.outbox", ", ".join(keys)):
        assert text in page.evaluate(DIALOG)
    assert_fits(page)
    page.type(f"{lease:x}")
    page.press("Enter")
    wait_until("no job runs", lambda: not running_keys())


def test_lock_names_the_process_of_each_contender(member: Member, page: Browser) -> None:
    with tercet.connect_sync(member.endpoint) as db, db.lock("backup", ttl=600) as held:
        for lease, value in ((5, f"tercet:lock:1 {MARKUP}:7"), (6, "")):  # etcd's clients write no value
            call(member, "lease/grant", ID=lease, TTL=3600)
            put(member, f"backup/{lease}", value, lease)
        visit(page, member, "leases")
        expect_text(page, f"Held by {socket.gethostname()}:{os.getpid()} (lease {held.lease.id:x})")
        waiters = page.evaluate("document.querySelector('[data-contest=backup] .queue').innerText")
        assert waiters.splitlines() == [f"{MARKUP}:7 (lease 5)", "lease 6"]
        assert_fits(page)


def test_lock_of_tercetctl_names_its_process(member: Member, page: Browser) -> None:
    command = [*CTL, "--endpoints", member.endpoint, "lock", "deploy"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as holder:
        try:
            visit(page, member, "leases")
            expect_text(page, f"Held by {socket.gethostname()}:{holder.pid} (lease")
        finally:
            holder.terminate()
        assert re.fullmatch(r"deploy/\w+\n\n", holder.communicate()[0])  # as etcdctl prints it


async def test_worker_without_a_name_shows_its_host_and_process(member: Member, page: Browser) -> None:
    async def idle(key: object, value: object, held: object) -> None:
        await trio.sleep_forever()

    def check_page() -> None:
        process = f"{socket.gethostname()}:{os.getpid()}"
        visit(page, member, "leases")
        for name in (process, "named"):
            expect_text(page, f"worker {name} of crawler.visits")
        visit(page, member, "machines?name=crawler&table=visits")
        expect_text(page, process)

    async with (
        tercet.connect(member.endpoint) as db,
        db.work(Crawler.visits, idle, slots=1, ttl=600),
        db.work(Crawler.visits, idle, slots=1, ttl=600, node="named"),
    ):
        await trio.to_thread.run_sync(check_page)


async def test_spread_shows_the_node_of_each_row_among_many_locks(member: Member, page: Browser) -> None:
    sites = [f"site{number}" for number in range(1, 6)] + [MARKUP]
    owners: dict[str, str] = {}

    async def crawl(node: str, site: str, held: object) -> None:
        owners[json.dumps(site)] = node
        await trio.sleep_forever()

    def shown_owners() -> Any:
        badges = "[...document.querySelectorAll('.spread .badge')]"
        pairs = f"{badges}.map(badge => [badge.innerText, badge.closest('tr').querySelector('b').innerText])"
        return dict(page.evaluate(pairs))

    def check_page() -> None:
        for number, site in enumerate(sites, start=10):
            call(
                member, "machine/call", machine="crawler", method="add", arguments=json.dumps([number, site])
            )
        call(member, "lease/grant", ID=9, TTL=3600)
        locks = [{"request_put": {"key": encoded(f"lock{number}/9"), "lease": 9}} for number in range(60)]
        call(member, "kv/txn", success=locks)
        visit(page, member, "leases")
        expect_text(page, "The table crawler.sites has 6 rows.")
        expect(page, "!document.querySelector('.spread .warn')")
        wait_until("the page agrees with the tasks", lambda: len(owners) == 6 and shown_owners() == owners)
        page.evaluate("document.querySelector('.spread').scrollIntoView()")
        assert_fits(page)
        call(member, "lease/revoke", ID=9)

    async with tercet.connect(member.endpoint) as db, AsyncExitStack() as stack:
        for node in "ab":
            await stack.enter_async_context(
                db.spread("crawl", Crawler.sites, crawl, node, node=node, ttl=600)
            )
        await trio.to_thread.run_sync(check_page)


@pytest.mark.parametrize(
    ("key", "typed"), [("two  spaces", None), (" cafe\u0301\u00a0au lait ", "caf\u00e9 au lait")]
)
def test_name_as_it_is_shown_confirms_a_deletion(
    member: Member, page: Browser, key: str, typed: str | None
) -> None:
    put(member, key, "")
    visit(page, member, f"keys?key={key.replace(' ', '%20')}")
    allow_changes(page)
    click(page, "Delete")
    shown = page.evaluate("document.querySelector('dialog b').innerText")
    assert shown == key
    assert_fits(page)
    *start, last = typed or shown
    page.type("".join(start))
    assert page.evaluate("document.querySelector('dialog [type=submit]').disabled")
    page.type(last)
    page.press("Enter")
    wait_until("the key is deleted", lambda: stored(member, key) is None)


def test_next_user_sees_nothing_of_the_previous_one_and_has_only_own_permissions(
    tmp_path: Path, page: Browser
) -> None:
    def assert_clean() -> None:
        assert page.evaluate("document.querySelector('dialog textarea')") is None
        assert "salar" not in page.evaluate("document.body.innerHTML")
        assert page.evaluate(f"[{NOTICE}, document.getElementById('writes').checked]") == ["", False]

    def leave_an_editor_and_an_error() -> None:
        log_in(page, "root", "secret")
        page.evaluate("location.hash = 'keys?key=salaries'")
        allow_changes(page)
        expect(page, f"{CONTENT} === 'salary'")
        page.evaluate("import('/ui/scripts/actions.js').then(module => module.showNotice('salaries', 'bad'))")
        click(page, "Edit")

    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        wait_for_machines(member)
        put(member, "salaries", "salary")
        add_failed_jobs(member, range(2), "ann")
        worker = add_worker(member, "crawler", "visits", "spider", 1)
        put(
            member,
            f"tercet/spread/s/nodes/{worker:x}",
            '{"node":"a","keys":[],"table":"crawler.sites"}',
            worker,
        )
        for name in ("root", "ann"):
            call(member, "auth/user/add", name=name, password="secret")
            call(member, "auth/role/add", name=name)
            call(member, "auth/user/grant", user=name, role=name)
        for prefix in ("machine/mail", "tercet"):
            permission = {"key": encoded(f"{prefix}/"), "range_end": encoded(f"{prefix}0")}
            call(member, "auth/role/grant", name="ann", perm=permission)
        for key in (f"tercet/spread/s/nodes/{worker:x}", "machine/crawler/visits.report"):  # for a revocation
            call(member, "auth/role/grant", name="ann", perm={"permType": "WRITE", "key": encoded(key)})
        call(member, "auth/enable")
        visit(page, member, "keys")

        # The user logs out while a change is pending.
        leave_an_editor_and_an_error()
        page.evaluate(HOLD_CHANGES)
        click(page, "Save")
        click(page, "Close")
        click(page, "root")
        page.evaluate("release()")
        assert_clean()
        assert page.evaluate("location.hash") == "#keys"

        # The token expires, and another user logs in.
        leave_an_editor_and_an_error()
        page.evaluate("import('/ui/scripts/session.js').then(module => { module.session.token = 'old.1'; })")
        expect(page, "document.querySelector('form.login')")
        assert_clean()
        log_in(page, "ann", "secret")
        expect_text(page, "that you may read")
        assert_clean()

        page.evaluate("location.hash = 'leases'")
        expect_text(page, "The rows of crawler.sites are unknown: permission denied")
        allow_changes(page)
        click(page, "Revoke")
        expect_text(page, "It may belong to a worker in a state machine that you may not read", DIALOG)
        assert "spider" not in page.evaluate(f"{TEXT} + {DIALOG}")
        click(page, "Close")
        page.evaluate("location.hash = 'machines?name=mail&table=outbox&state=failed'")
        click(page, "Retry all")
        click(page, "Retry all")
        expect_text(page, "failed: permission denied", OUTCOME)
        assert_fits(page)
