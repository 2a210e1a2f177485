"""This build finishes the jobs that earlier builds have stored (``tests.support.e2e.stored_jobs``)."""

from __future__ import annotations

import lzma
import subprocess
from operator import attrgetter
from pathlib import Path

import pytest
import trio

import tercet

from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, HOST, TIMEOUT, environment, free_ports
from tests.support.e2e.stored_jobs import DIRECTORY, JOBS, Chores


async def drain(db: tercet.Client) -> None:
    finished = []

    async def task(key: str, value: str, held: tercet.Attempt) -> None:
        assert value == key.upper()
        finished.append(key)

    assert (await db.call(Chores.states)).keys() == JOBS.keys()
    for key in ("delayed", "failed"):
        await db.call("chores.jobs.retry", key)
    with trio.fail_after(TIMEOUT):
        async with db.work(Chores.jobs, task, slots=2, labels=["a", "b"]):
            while await db.call(Chores.states):  # noqa: ASYNC110
                await trio.sleep(0.1)
    assert sorted(finished) == sorted(JOBS)
    assert finished.index("ready retry in a group") < finished.index("behind a retry")
    assert finished.index("running in a group") < finished.index("behind a running job")


@pytest.mark.costly
@pytest.mark.parametrize("stored", sorted(DIRECTORY.glob("*.xz")), ids=attrgetter("name"))
def test_jobs_in_every_state_are_finished(stored: Path, tmp_path: Path) -> None:
    client_url, peer_url = (f"http://{HOST}:{port}" for port in free_ports(2))
    is_export = stored.name.startswith("export")
    unpacked = tmp_path / stored.stem
    unpacked.write_bytes(lzma.decompress(stored.read_bytes()))
    if not is_export:
        (tmp_path / "n1").mkdir(0o700)
        subprocess.run(["tar", "-xf", unpacked], cwd=tmp_path / "n1", check=True)

    async def main() -> None:
        async with tercet.member(
            "n1", data_dir=tmp_path / "n1", machines=[Chores], timeout=TIMEOUT,
            listen_client_urls=client_url, listen_peer_urls=peer_url,
        ) as db:  # fmt: skip
            if is_export:
                ctl = [*CTL, *CTL_TIMEOUT_FLAGS, f"--endpoints={client_url}"]
                await trio.run_process([*ctl, "machine", "import", unpacked], env=environment())
            await drain(db)

    trio.run(main)
