"""Stored pauses, rates, updates and schedules keep their meaning (``tests.support.e2e.stored_controls``)."""

from __future__ import annotations

import lzma
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

import tercet

from tests.support.e2e.hooks import CENTURY_SECONDS, FAILURE_TIMER, Hooks
from tests.support.e2e.processes import TIMEOUT, Cluster, Member
from tests.support.e2e.samples import DIRECTORY, each_stored, extract, restore, tercetctl, unpack
from tests.support.e2e.stored_controls import FLAGS, JOBS, wait_for_jobs

Rows = dict[tuple[str, str], Any]


def rows_of(export: bytes) -> Rows:
    lines = map(msgspec.json.decode, export.splitlines()[1:-1])
    return {(line["group"], str(line["key"])): line["value"] for line in lines}


def check_rows(saved: Rows, found: Rows, *, is_imported: bool) -> None:
    """Compare all rows, except those that change by themselves."""
    changing = [".chores:", "/rewrites"]
    if is_imported:  # its workers are lost, so the update takes effect
        parts = ("workers", "attempts", "attempt_values", "header", "ready", "offers")
        changing += [".metered:workers", ".metered:header", *(f".outbox:{part}" for part in parts)]
        changing += [".outbox:jobs updated", ".outbox:groups moved", ".outbox:nodes steady"]

    def stable(rows: Rows) -> Rows:
        return {key: value for key, value in rows.items() if not " ".join(key).startswith(tuple(changing))}

    assert stable(found) == stable(saved)
    saved_runs, found_runs = (rows[".chores:header", "0"][13] for rows in (saved, found))
    assert found_runs["century"] == saved_runs["century"], "the schedule was planned anew"
    assert found_runs["century"][2] == CENTURY_SECONDS
    assert found_runs["leap day"][0] == saved_runs["leap day"][0]


async def use_controls(member: Member, *, is_imported: bool) -> None:
    send, started = trio.open_memory_channel[tuple[str, str]](len(JOBS))
    has_run_chore = trio.Event()

    async def task(key: str, value: str, held: tercet.Attempt) -> None:
        send.send_nowait((key, value))

    async def chore(key: str, due: float, held: tercet.Attempt) -> None:
        if key == "second":
            has_run_chore.set()

    async with tercet.connect(member.endpoint, timeout=TIMEOUT) as db:
        assert await db.call(Hooks.cents, "ann") == 200
        with pytest.raises(tercet.TercetError, match="free"):
            await db.call(Hooks.cents, "bob")
        statuses = await db.call(Hooks.statuses)
        assert statuses.keys() == JOBS.keys()
        assert statuses["postponed"].postponements == 1
        assert (statuses["retried"].node, statuses["retried"].error) == ("flaky", "ConnectionError: refused")
        if not is_imported:
            assert statuses["updated"].runs_again
            await wait_for_jobs(db, JOBS)
            for lease in tercetctl(member, "lease", "list").splitlines()[1:]:  # those of the stored workers
                tercetctl(member, "lease", "revoke", lease)
        await wait_for_jobs(db, {"updated": ("ready", "worker")})
        updated = (await db.call(Hooks.statuses))["updated"]
        assert (updated.priority, updated.group) == (7, "moved")

        async with (
            db.work(Hooks.outbox, task, slots=4),
            db.work(Hooks.paused, task, slots=1),
            db.work(Hooks.metered, task, slots=1),
            db.work(Hooks.chores, chore, slots=1),
        ):
            assert await started.receive() == ("updated", "new")
            await wait_for_jobs(db, {key: state for key, state in JOBS.items() if key != "updated"})
            await db.call("hooks.outbox.resume", "paused")
            assert await started.receive() == ("in a paused group", "")
            await db.call("hooks.paused.resume")
            assert await started.receive() == ("in a paused table", "")
            await db.call(Hooks.end_group_rate)
            assert await started.receive() == ("throttled", "")
            await trio.to_thread.run_sync(
                tercetctl, member, "machine", "cancel-timer", "hooks", FAILURE_TIMER
            )
            assert await started.receive() == ("behind a failure", "")
            await has_run_chore.wait()
        if not is_imported:
            with pytest.raises(tercet.TercetError, match="was renamed to hooks"):
                await db.call("webhooks.set_fee", "ann", "3")


@pytest.mark.costly
@each_stored("controls")
def test_controls_of_jobs_are_kept(stored: Path, tmp_path: Path) -> None:
    _, kind, _, commit = stored.name.partition(".")[0].split("-")
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    if kind == "data":
        extract(stored, member.data_dir)
    elif kind == "backup":
        restore(stored, member)

    async def use() -> None:
        with trio.fail_after(2 * TIMEOUT):
            await use_controls(member, is_imported=kind == "export")

    with cluster:
        if kind == "export":
            # The new state machine may already have a periodic job.
            tercetctl(member, "machine", "import", "--replace", unpack(stored, tmp_path))
        else:
            assert "free" in tercetctl(member, "machine", "show", "spare", "fees")
        tercetctl(member, "machine", "export", "hooks", tmp_path / "export")
        [export] = DIRECTORY.glob(f"controls-export-*-{commit}.*")
        saved = rows_of(lzma.decompress(export.read_bytes()))
        check_rows(saved, rows_of((tmp_path / "export").read_bytes()), is_imported=kind == "export")
        trio.run(use)
