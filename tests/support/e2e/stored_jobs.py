"""Save a data directory and an export that have jobs in every state.

Run this file with the Python of the build to sample: ``PYTHON stored_jobs.py COMMIT``. It adds both files to
``tests/e2e/upgrades/stored_jobs``, and replaces none.
"""

import lzma
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

import tercet

DIRECTORY = Path(__file__).parents[2] / "e2e" / "upgrades" / "stored_jobs"
CENTURY_SECONDS = 100 * 365 * 86_400
#: The state and the attempts of each job in a sample.
JOBS = {
    "delayed": ("scheduled", 0),
    "failed": ("failed", 0),
    "ready": ("ready", 0),
    "ready retry": ("ready", 1),
    "ready retry in a group": ("ready", 1),
    "behind a retry": ("ready", 0),
    "running": ("running", 1),
    "running in a group": ("running", 1),
    "behind a running job": ("ready", 0),
    "behind a cancelled job": ("ready", 0),
    "scheduled retry": ("scheduled", 1),
}


class Chores(tercet.StateMachine):
    jobs: tercet.JobTable[str, str] = tercet.job_options(backoff=2, max_backoff=2, on_failure="give_up")
    given_up: list[str]

    @tercet.command
    def add(self, key: str, label: str, group: str = "", delay: float = 0) -> None:
        self.jobs.add(key, key.upper(), label=label, group=group, delay=delay)

    @tercet.command
    def fail(self, key: str) -> None:
        self.jobs.fail(key, "broken")

    @tercet.command
    def give_up(self, key: str) -> None:
        self.given_up.append(key)

    @tercet.query
    def states(self) -> dict[str, tuple[str, int]]:
        return {key: (self.jobs.status(key).state, self.jobs.status(key).attempts) for key in self.jobs}


async def _task(is_saved: trio.Event, key: str, value: str, held: tercet.Attempt) -> None:
    if "retry" in key:
        raise ConnectionError
    with trio.CancelScope(shield=True):
        await is_saved.wait()


async def _save(commit: str, directory: Path) -> None:
    url = "http://127.0.0.1:2379"
    is_saved = trio.Event()
    member = tercet.member("n1", data_dir=directory / "n1", machines=[Chores], listen_client_urls=url)
    async with member as db, db.work(Chores.jobs, _task, is_saved, slots=9, labels=["a"], ttl=2):
        await db.call(Chores.add, "delayed", "", delay=CENTURY_SECONDS)
        await db.call(Chores.add, "failed", "b", "failed")
        await db.call(Chores.fail, "failed")
        async with db.work(Chores.jobs, _task, is_saved, slots=9, labels=["b"]):
            await db.call(Chores.add, "ready retry", "b")
            await db.call(Chores.add, "ready retry in a group", "b", "retried")
            await trio.sleep(1)
        await db.call(Chores.add, "ready", "b")
        await db.call(Chores.add, "behind a retry", "", "retried")
        await db.call(Chores.add, "running", "a")
        await db.call(Chores.add, "running in a group", "a", "busy")
        await db.call(Chores.add, "behind a running job", "a", "busy")
        await db.call(Chores.add, "cancelled", "a", "cancelled")
        await db.call(Chores.add, "behind a cancelled job", "a", "cancelled")
        await trio.sleep(3)
        await db.call("chores.jobs.delete", "cancelled")
        await db.call(Chores.add, "scheduled retry", "a")
        await trio.sleep(0.1)
        tercetctl = Path(sys.executable).with_name("tercetctl")
        await trio.run_process([tercetctl, "machine", "export", "chores", directory / "export"])
        assert await db.call(Chores.states) == JOBS
        shutil.copytree(directory / "n1", directory / "copy")  # as after a crash
        is_saved.set()
    archive = shutil.make_archive(str(directory / "archive"), "tar", directory / "copy")
    _store(f"data-{commit}.tar", Path(archive))
    _store(f"export-{commit}.jsonl", directory / "export")


def _store(name: str, source: Path) -> None:
    with lzma.open(DIRECTORY / f"{name}.xz", "x") as file:
        file.write(source.read_bytes())


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        trio.run(_save, sys.argv[1], Path(temporary))
