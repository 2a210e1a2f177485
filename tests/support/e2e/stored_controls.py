"""The samples ``controls-*``, which ``stored_data`` saves: jobs with pauses, rates, updates and schedules.

Their state machine was also renamed, and has a value that its conversion rejects. The state
machine ``spare`` is an imported copy of its first version.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import trio

import tercet

from . import hooks
from .hooks import Hooks, Webhooks
from .processes import TIMEOUT, Cluster, Member
from .samples import Samples

FLAGS = ("--machine", f"{hooks.__file__}:Hooks")
#: The state of each job in a sample, and what it waits for while its table has a free worker.
JOBS = {
    "failed": ("failed", None),
    "behind a failure": ("ready", "group"),
    "in a paused group": ("ready", "pause"),
    "throttled": ("ready", "rate"),
    "updated": ("running", None),
    "postponed": ("scheduled", "time"),
    "retried": ("scheduled", "time"),
    "unserved": ("ready", "worker"),
    "in a paused table": ("ready", "pause"),
    "over the rate": ("ready", "rate"),
}


async def wait_for_jobs(db: tercet.Client, expected: dict[str, tuple[str, str | None]]) -> None:
    """Wait until these jobs have these states and obstacles."""
    found: dict[str, tuple[str, str | None]] = {}
    with trio.move_on_after(TIMEOUT):
        while not expected.items() <= found.items():
            await trio.sleep(0.02)
            with suppress(tercet.Unavailable):  # the class is not active yet
                statuses = await db.call(Hooks.statuses)
                found = {key: (status.state, status.waits_for) for key, status in statuses.items()}
    assert {key: found.get(key) for key in expected} == expected


async def _fill_and_stop(samples: Samples, member: Member, directory: Path) -> None:
    async def task(key: str, value: str, held: tercet.Attempt) -> None:
        if key == "retried":
            raise ConnectionError("refused")
        if key == "postponed":
            await db.call(Hooks.postpone, key, held=held)
        if key == "updated":
            await trio.sleep_forever()

    def save_and_stop() -> None:
        samples.ctl(member, "snapshot", "save", directory / "backup")
        samples.ctl(member, "machine", "export", "hooks", directory / "export")
        assert member.stop() == 0

    async with tercet.connect(member.endpoint, timeout=TIMEOUT) as db:
        await db.call(Hooks.fill)
        with trio.CancelScope() as scope:
            async with (
                db.work(Hooks.outbox, task, slots=4, node="steady", ttl=3600),
                db.work(Hooks.metered, task, slots=1, node="steady", ttl=3600),
            ):
                await wait_for_jobs(db, JOBS | {"retried": ("ready", "worker")})
                await db.call(Hooks.update)
                async with db.work(Hooks.outbox, task, slots=1, node="flaky", labels=["flaky"]):
                    await wait_for_jobs(db, JOBS)
                await trio.to_thread.run_sync(save_and_stop)
                scope.cancel()


def save(samples: Samples, directory: Path) -> None:
    cluster = Cluster(directory, token="etcd-cluster")
    [member] = cluster.members
    member.program = [samples.program("tercet"), "--machine", f"{hooks.__file__}:Webhooks"]
    with cluster, tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        db.call(Webhooks.set_fee, "ann", "2")
        db.call(Webhooks.set_fee, "bob", "free")
        samples.ctl(member, "machine", "export", "webhooks", directory / "spare")
        samples.ctl(member, "machine", "import", directory / "spare", "spare")
        samples.ctl(member, "machine", "rename", "webhooks", "hooks")
        assert member.stop() == 0
    member.program[1:] = FLAGS
    with cluster:
        trio.run(_fill_and_stop, samples, member, directory)
    samples.add_data(member.data_dir, "controls-data")
    samples.add_backup(directory / "backup", "controls-backup")
    samples.add_export(directory / "export", "controls-export")
