"""A restore takes effect, or the member refuses to start and names the step, wherever its WAL is."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

import tercet
from tercet.net.real.client_world import client_world
from tercet.net.startup.restore import RestoreOptions, restore

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.net.client.interruptions import save_snapshot
from tests.support.plugins.tiers import costly


class Site:
    """One member, with ``peers`` or with etcd's flags, whose key was deleted after a backup."""

    def __init__(self, has_peers):
        address = f"127.0.0.1:{free_ports(1)[0]}"
        self._url = f"http://{address}"
        self._flags = {"peers": {"n1": address}} if has_peers else {"initial_cluster": [f"n1={self._url}"]}

    def member(self, wal_dir):
        return tercet.member(
            "n1",
            data_dir="data",
            wal_dir=wal_dir or None,
            listen_client_urls=[],
            timeout=TIMEOUT,
            **self._flags,
        )

    async def back_up_and_delete(self, wal_dir):
        async with self.member(wal_dir) as db:
            await db.put("order", "paid")
            Path("backup.db").write_bytes(await save_snapshot(db))  # noqa: ASYNC240
            await db.delete("order")

    async def restore(self, wal_dir=""):
        shutil.rmtree("data")
        options = RestoreOptions(
            name="n1", data_dir="data", wal_dir=wal_dir, initial_cluster={"n1": (self._url,)},
            initial_advertise_peer_urls=(self._url,),
        )  # fmt: skip
        await restore(client_world("test"), "backup.db", options)

    async def order(self, wal_dir):
        async with self.member(wal_dir) as db:
            return await db.get("order")

    async def assert_refuses(self, wal_dir, reason):
        before = contents()
        with pytest.raises(tercet.MemberStopped, match=reason):
            await self.order(wal_dir)
        assert contents() == before


def contents():
    return {
        path: path.stat().st_mtime_ns
        for path in Path().rglob("*")
        if path.is_file() and not path.name.endswith("lock")
    }


@pytest.fixture(params=[False, True], ids=["flags", "peers"])
def site(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Site(request.param)


async def test_restore_beside_the_old_wal_is_refused_until_that_is_moved_aside(site):
    await site.back_up_and_delete("wal")
    await site.restore()
    await site.assert_refuses("wal", "belongs to earlier data.*move the files of wal aside.*--wal-dir")
    shutil.move("wal", "wal.old")
    assert await site.order("wal") == "paid"
    assert await site.order("wal") == "paid"
    await site.assert_refuses("", "has no WAL. Correct --wal-dir")


@pytest.mark.parametrize("wal_dir", [costly("wal"), "wal/"])
async def test_restore_with_a_wal_directory_needs_it_and_may_be_repeated(site, wal_dir):
    await site.back_up_and_delete(wal_dir)
    for _ in range(2):
        shutil.rmtree("wal")
        await site.restore(wal_dir)
        for wrong in ("", "mistyped"):
            await site.assert_refuses(wrong, "has no WAL for it. Pass the --wal-dir")
        async with site.member(wal_dir) as db:
            assert await db.get("order") == "paid"
            await db.delete("order")


async def test_wal_directory_that_would_hide_the_wal_is_refused(site):
    await site.back_up_and_delete("")
    await site.assert_refuses("wal", "data/member/wal has a WAL that --wal-dir=wal would hide")
    os.symlink("data/member/wal", "link")
    assert await site.order("link/") is None
    shutil.move("data/member/wal", "wal")  # as when it gets a disk of its own
    assert await site.order("wal") is None


async def test_old_wal_with_the_same_ids_is_not_replayed_onto_an_imported_restore(site):
    await site.back_up_and_delete("wal")
    await site.restore()
    assert await site.order("") == "paid"
    await site.assert_refuses("wal", "would hide")


async def test_wal_of_an_earlier_restore_is_not_taken_for_that_of_the_latest(site):
    await site.back_up_and_delete("")
    await site.restore("wal")
    await site.restore()
    await site.assert_refuses("wal", "belongs to earlier data")


async def test_import_that_is_rejected_moves_no_file(site):
    await site.back_up_and_delete("")
    await site.restore()
    lock = client_world("test").disk.lock("data/member/snap/db")  # as a running etcd holds it
    try:
        await site.assert_refuses("wal", "etcd is still running")
    finally:
        lock.release()


async def test_backup_that_is_copied_into_an_imported_directory_is_refused(site):
    await site.back_up_and_delete("")
    await site.restore()
    await site.order("")
    os.remove("data/member/snap/db.etcd")
    shutil.copy("backup.db", "data/member/snap/db")
    await site.assert_refuses("", "a database that this member does not use")


async def test_steps_for_a_lost_wal_have_no_trailing_slash(site):
    await site.back_up_and_delete("wal/")
    shutil.rmtree("wal")
    with pytest.raises(tercet.MemberStopped, match="has no WAL") as raised:
        await site.order("wal/")
    assert "wal/." not in str(raised.value)


async def test_damaged_placeholder_is_no_database(site):
    await site.back_up_and_delete("")
    with open("data/member/snap/db", "r+b") as placeholder:  # noqa: ASYNC230
        placeholder.write(bytes(8))
    assert await site.order("") is None


@pytest.mark.parametrize("keeps", ["backend", "wal", "nothing"])
async def test_backup_that_is_copied_into_the_directory_is_refused(site, keeps):
    await site.back_up_and_delete("")
    shutil.copy("backup.db", "data/member/snap/db")
    if keeps != "backend":
        shutil.move("data/member/backend", "backend.old")
    if keeps == "nothing":
        shutil.rmtree("data/member/wal")
    await site.assert_refuses("", "data/member/snap/db")
