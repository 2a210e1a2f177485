"""Operators list, explain, pause and change jobs on real members, with ``tercetctl`` and the console."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tercet.net.cli.ctl.commands import machine_jobs
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.errors import INTERRUPTED
from tercet.net.cli.ctl.run import run_program

from tests.support.e2e.console_page import (
    FRESHNESS,
    TEXT,
    allow_changes,
    call,
    click,
    encoded,
    expect,
    expect_text,
    visit,
)
from tests.support.e2e.mail_jobs import add_job_in_each_state, call_mail
from tests.support.e2e.mail_machine import DIGEST_FLAGS, MAIL_FLAGS
from tests.support.e2e.processes import CTL_TIMEOUT_FLAGS, Cluster, wait_until
from tests.support.e2e.shop_commands import ctl
from tests.support.paths import DOCS, ROOT
from tests.support.reports.browser import Browser

pytestmark = pytest.mark.costly
GUIDE = DOCS / "inspect.md"
ALERTS = ROOT / "packaging" / "monitoring" / "alerts.yml"
#: ``ctl`` uses the last member, and the gateway calls use the first, so one of them reaches a follower.
two_members = pytest.mark.parametrize("size", [2])


@pytest.fixture
def size() -> int:
    return 1


@pytest.fixture
def cluster(tmp_path: Path, size: int) -> Iterator[Cluster]:
    with Cluster(tmp_path, size, flags=["--enable-ui", "--bcrypt-cost", "4", *MAIL_FLAGS]) as running:
        add_job_in_each_state(running.members[0])
        yield running


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile") as running:
        yield running


@pytest.fixture
def page(browser: Browser) -> Iterator[Browser]:
    browser.emulate(1440, 900)
    yield browser
    browser.open("about:blank")


def test_tercetctl_follows_the_guide_and_explains_errors(cluster: Cluster) -> None:
    assert ctl(cluster, "machine show mail").splitlines()[1:3] == [
        "  outbox = job table (scheduled: 1, ready: 1, running: 1, failed: 1, workers: 1, slots: 2)",
        '    Warning: no worker can take the ready jobs with the label "fax"',
    ]
    assert re.findall(r"mail\.([\w.]+)\(", ctl(cluster, "call")) == ["send", "send_many", "bounce"]
    examples = re.findall(r"^\$ tercetctl (.* mail .*)\n((?:[^$`].*\n)+)", GUIDE.read_text(), re.MULTILINE)
    assert len(examples) == 8
    ages = re.compile(r"\d:\d\d:\d\d")
    for line, expected in examples:
        assert ages.sub("AGE", ctl(cluster, line)) == ages.sub("AGE", expected)

    assert "the job 2 is running" in ctl(cluster, "machine retry-job mail outbox 2")
    assert "has no job table 'inbox'; available: outbox" in ctl(cluster, "machine retry-job mail inbox 2")
    assert "1 of 2 jobs are unchanged" in ctl(cluster, "machine delete-job mail outbox 9 2")
    [job] = json.loads(ctl(cluster, "machine jobs mail outbox -w json"))["jobs"]
    assert (job["key"], job["value"], job["state"], job["attempts"]) == (1, "Welcome", "ready", 0)
    for line in ("machine show mail", "machine jobs mail outbox --state running"):
        assert 'the cancelled task of the job 2 still has a slot on "n1"' in ctl(cluster, line)
    table = json.loads(ctl(cluster, "machine jobs mail outbox -w json"))["job_table"]
    assert table["cancelled"] == 2
    assert [attempt["key"] for attempt in table["oldest_cancelled"]] == [1, 2]


@two_members
def test_bulk_actions_change_only_the_selected_jobs(cluster: Cluster) -> None:
    member = cluster.members[0]
    assert ctl(cluster, "machine pause-jobs mail outbox") == "OK\n"
    assert "the job table is paused" in ctl(cluster, "machine show mail")
    for first in (1000, 1550):  # more than one page, and more than one request can name
        call_mail(member, "send_many", first, 550, "ann")
    call_mail(member, "send_many", 10, 5, "bob")
    assert ctl(cluster, "machine fail-job mail outbox --group ann") == "Marked as failed: 1100 of 1100 jobs\n"
    assert ctl(cluster, "machine retry-job mail outbox --state failed --group ann -w json") == (
        '{"changed":1100,"skipped":0}\n'
    )
    assert ctl(cluster, "machine delete-job mail outbox --group bob") == "Deleted: 5 of 5 jobs\n"
    assert ctl(cluster, "machine retry-job mail outbox 2 --state running") == "OK\n"
    for selection, message in {
        "": "and keys, --state or --group",
        "--group ''": "--group is empty",
        "--group \udc80": "not valid UTF-8",
        "1 --group ann": "either keys or --group",
        "--state done": "unknown job state",
        "1 --state ready": "no longer ready",
    }.items():
        assert message in ctl(cluster, f"machine delete-job mail outbox {selection}")
    assert "(scheduled: 1, ready: 1102, running: 0, failed: 1," in ctl(cluster, "machine show mail")


def test_bulk_action_spares_a_job_that_starts_after_the_count(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    member = cluster.members[0]
    call_mail(member, "send", 5, "Waits for a slot")
    run_step = machine_jobs._run_step

    def run_step_and_add_a_worker(*arguments: Any) -> dict[str, Any]:
        monkeypatch.undo()
        progress = run_step(*arguments)
        call_mail(member, "outbox.join", int(call(member, "lease/grant", TTL=3600)["ID"]), "n2", 1, [])
        wait_until("job 5 runs", lambda: "running" in ctl(cluster, "machine jobs mail outbox --prefix 5"))
        return progress

    monkeypatch.setattr(machine_jobs, "_run_step", run_step_and_add_a_worker)
    line = f"--endpoints {member.endpoint} machine delete-job mail outbox --state ready -w json"
    assert run_program(ETCDCTL, [*CTL_TIMEOUT_FLAGS, *line.split()], {}) == 0
    assert capfd.readouterr().out == '{"changed":1,"skipped":1}\n'
    assert "running" in ctl(cluster, "machine jobs mail outbox --prefix 5")


def test_interrupted_bulk_action_reports_its_progress_and_can_be_repeated(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    call_mail(cluster.members[0], "send_many", 1000, 300, "ann")
    run_step = machine_jobs._run_step

    def run_step_until_interrupted(*arguments: Any) -> dict[str, Any]:
        if arguments[-1].get("changed"):
            raise KeyboardInterrupt
        return run_step(*arguments)

    monkeypatch.setattr(machine_jobs, "_run_step", run_step_until_interrupted)
    line = "machine delete-job mail outbox --group ann"
    arguments = [*CTL_TIMEOUT_FLAGS, "--endpoints", cluster.endpoints, *line.split()]
    assert run_program(ETCDCTL, arguments, {}) == INTERRUPTED
    assert "interrupted\nDeleted: at least 250 of 300 jobs. Run the command again" in capfd.readouterr().err
    monkeypatch.undo()
    assert ctl(cluster, line) == "Deleted: 50 of 50 jobs\n"


def test_each_step_in_the_job_alerts_works_and_keeps_the_jobs(cluster: Cluster) -> None:
    alerts = re.findall(r"- alert: TercetJob.*?\n\n", ALERTS.read_text(), re.DOTALL)
    steps = re.findall(r"`tercetctl (.*?)`", "".join(alerts))
    assert len(steps) > len(alerts) == 4
    for step in steps:
        line = step.replace("NAME", "mail").replace("FIELD", "outbox").replace("KEY", "2")
        assert not re.search("^Error", ctl(cluster, line), re.MULTILINE), line
    jobs = json.loads(ctl(cluster, "machine jobs mail outbox -w json"))["jobs"]
    assert [job["state"] for job in jobs] == ["ready", "ready", "ready", "scheduled"]


@two_members
def test_permission_to_retry_allows_neither_listing_nor_deleting(cluster: Cluster) -> None:
    member = cluster.members[-1]
    for name in ("root", "ann", "bob", "cat"):
        call(member, "auth/user/add", name=name, password="p")
        call(member, "auth/role/add", name=name)
        call(member, "auth/user/grant", user=name, role=name)
    permission = {"permType": "WRITE", "key": encoded("machine/mail/outbox.retry")}
    call(member, "auth/role/grant", name="ann", perm=permission)
    prefix = {"permType": "READ", "key": encoded("machine/mail/"), "range_end": encoded("machine/mail0")}
    call(member, "auth/role/grant", name="bob", perm=prefix)
    for each in (permission, prefix):
        call(member, "auth/role/grant", name="cat", perm=each)
    call(member, "auth/enable")
    for command in ("jobs", "workers", "groups", "pause-jobs", "retry-job --state failed", "delete-job"):
        key = "1" if command == "delete-job" else ""
        assert "permission denied" in ctl(cluster, f"--user ann:p machine {command} mail outbox {key}")
    assert ctl(cluster, "--user ann:p machine retry-job mail outbox 1") == "OK\n"
    refusal = ctl(cluster, "--user bob:p machine delete-job mail outbox --state ready")
    assert "permission denied\nNo job was changed." in refusal
    assert "permission denied" in ctl(cluster, "--user cat:p machine delete-job mail outbox --state ready")
    assert (
        ctl(cluster, "--user cat:p machine retry-job mail outbox --state ready") == "Retried: 2 of 2 jobs\n"
    )


@pytest.mark.needs("chromium")
@two_members
def test_console_repairs_jobs_and_marks_them_during_an_outage(cluster: Cluster, page: Browser) -> None:
    member = cluster.members[0]
    large_key = 2**63 - 1  # JavaScript would round it
    for key in (*range(10, 19), large_key):
        call_mail(member, "send", key, "News")
        call_mail(member, "bounce", key, "<b>unknown</b> address")
    visit(page, member, "machines")
    expect_text(page, 'No worker can take the ready jobs with the label "fax"')
    click(page, "11 failed")
    expect_text(page, "<b>unknown</b> address")
    assert "Retry" not in page.evaluate(TEXT)
    allow_changes(page)
    for width in (390, 1440):
        page.emulate(width, 900)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    click(page, "Next")
    expect_text(page, str(large_key))
    click(page, "Retry")
    expect_text(page, "10 failed")

    click(page, "1 scheduled")
    expect_text(page, "due in")
    click(page, "Delete")
    page.type("4")
    click(page, "Delete")
    expect_text(page, "0 scheduled")
    assert page.evaluate("problems") == []

    click(page, "1 running")
    expect_text(page, "1 attempt · node n1")
    cluster.members[1].stop()
    expect(page, f"{FRESHNESS} === 'stale'")
    assert "Your invoice" in page.evaluate(TEXT)
    cluster.members[1].start()
    expect(page, f"{FRESHNESS} === 'current'")

    call_mail(member, "outbox.delete", 2)
    expect_text(page, "The cancelled task of the job 2 still has a slot on n1")


@pytest.mark.needs("chromium")
def test_console_finds_and_explains_a_job(cluster: Cluster, page: Browser) -> None:
    member = cluster.members[0]
    call_mail(member, "outbox.join", int(call(member, "lease/grant", TTL=3600)["ID"]), "spare", 1, [])
    call_mail(member, "send_many", 10, 2, "<b>ann</b>")

    def find(key: str) -> None:
        page.evaluate("document.querySelector('input[name=key]').select()")
        page.type(key)
        page.press("Enter")

    visit(page, member, "machines")
    expect(page, "document.querySelector('input[name=key]')")
    find("eleven")
    expect_text(page, "a prefix is a whole key")
    find("99")
    expect_text(page, "There is no such job")
    find("11")
    expect_text(page, 'Its group "<b>ann</b>" is held up by the job 10.')
    expect_text(page, "Workers that could take it: 2")
    assert page.evaluate("location.hash") == "#machines?name=mail&table=outbox&key=11"
    page.emulate(390, 900)
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    page.evaluate("document.querySelector('.job-report a').click()")
    expect_text(page, "It is running.")

    call_mail(member, "outbox.pause", "<b>ann</b>")
    visit(page, member, "machines?name=mail&table=outbox&key=11")
    expect_text(page, 'Its group "<b>ann</b>" is paused.')
    allow_changes(page)
    click(page, "Resume group")
    expect_text(page, "is held up")
    click(page, "Pause table")
    expect_text(page, "The job table is paused.")
    assert page.evaluate("problems") == []


@pytest.mark.needs("chromium")
def test_console_confirms_the_deletion_of_a_string_key_without_its_quotes(
    tmp_path: Path, page: Browser
) -> None:
    with Cluster(tmp_path, 1, flags=["--enable-ui", *DIGEST_FLAGS]) as cluster:
        [member] = cluster.members
        request = {"machine": "digests", "method": "add", "arguments": '["ann"]'}
        wait_until("the job is added", lambda: member.http("/v3/machine/call", request))
        visit(page, member, "machines")
        allow_changes(page)
        click(page, "1 ready")
        click(page, "Delete")
        page.type("ann")
        click(page, "Delete")
        expect_text(page, "0 ready")
