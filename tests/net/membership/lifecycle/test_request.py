"""Nodes beyond loopback found a cluster only on request. They are real, because simulations ignore that."""

from __future__ import annotations

import errno
import logging
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.net.membership.lifecycle import inquiries, request
from tercet.net.real.disk import RealDisk

from tests.support.e2e.processes import TIMEOUT, UTL, free_ports
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

ADVICE = "Only if this is a new cluster"


class Site:
    """Embedded nodes that are not local, because their client ports are on all addresses."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self.clients: dict[str, tercet.Client] = {}  # of the nodes that serve
        self.peers: dict[str, str] = {}
        self._caplog = caplog

    @asynccontextmanager
    async def running(self, names: str, **flags: Any) -> AsyncIterator[None]:
        """Run a node for each character during the block, with an empty log."""
        self._caplog.clear()
        for name, port in zip(names, free_ports(len(names)), strict=True):
            self.peers.setdefault(name, f"127.0.0.1:{port}")
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self._serve, name, flags)
            yield
            nursery.cancel_scope.cancel()
        self.clients.clear()

    async def _serve(self, name: str, flags: dict[str, Any]) -> None:
        url = f"http://0.0.0.0:{free_ports(1)[0]}"
        options: dict[str, Any] = {"data_dir": name, "secret": "5e" * 32, "timeout": TIMEOUT, **flags}
        async with tercet.member(name, peers=self.peers, listen_client_urls=url, **options) as db:
            self.clients[name] = db
            await trio.sleep_forever()

    @property
    def log(self) -> str:
        return self._caplog.text

    async def until(self, condition: Callable[[], object]) -> None:
        deadline = trio.current_time() + TIMEOUT
        while not condition():
            assert trio.current_time() < deadline, self.log
            await trio.sleep(0.05)

    async def expect_wait(self, text: str = ADVICE) -> None:
        await self.until(lambda: text in self.log or self.clients)
        assert not self.clients

    async def expect_service(self) -> None:
        await self.until(lambda: self.clients.keys() == self.peers.keys())


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Site:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(inquiries, "QUIET_SECONDS", 0.5)
    caplog.set_level(logging.INFO, "tercet.member")
    return Site(caplog)


def touch(names: str) -> None:
    for name in names:
        Path(name).mkdir(mode=0o700, exist_ok=True)
        Path(name, "found").touch(mode=0o444)


def requests() -> list[str]:
    return sorted(path.parent.name for path in Path().glob("*/found"))


@pytest.mark.parametrize(
    ("data_dir", "pattern"), [nightly("a", "run '(.*?)' where"), ("a b;c", "run (.*?) where")]
)
async def test_single_node_founds_after_its_advice_is_followed(site, data_dir, pattern):
    def commands() -> list[str]:
        return re.findall(pattern, "".join(path.read_text() for path in Path().glob("log")))

    async with site.running("a", data_dir=data_dir, log_outputs="log", log_format="json"):
        await site.until(lambda: commands() or site.clients)
        assert not site.clients
        await trio.run_process(commands()[0], shell=True, cwd="/")
        await site.expect_service()
    assert requests() == []


async def test_request_on_another_node_names_the_founder_and_is_deleted_by_the_join(site):
    touch("bc")
    async with site.running("abc"):
        await site.expect_wait()
        await site.expect_wait(f"{Path.cwd()}/b/found has no effect: a new cluster needs that file on a")
        touch("a")
        await site.expect_service()
        assert requests() == []
    for name in "abc":
        shutil.rmtree(f"{name}/member")
    async with site.running("abc"):
        await site.expect_wait()


async def test_advice_is_withheld_while_a_node_that_may_have_data_is_missing(site):
    site.peers["b"] = f"127.0.0.1:{free_ports(1)[0]}"
    async with site.running("a"):
        await site.expect_wait("cannot reach b")
        assert "touch" not in site.log


async def test_empty_founder_that_sees_a_cluster_deletes_its_request(site):
    touch("a")
    async with site.running("ab"):
        await site.expect_service()
    shutil.rmtree("a")
    touch("a")
    async with site.running("ab"):
        await site.expect_wait("has no leader to admit this node")
        await site.until(lambda: requests() == [])


async def test_start_with_data_deletes_the_request(site):
    async with site.running("a", initial_cluster_state="new"):
        await site.expect_service()
        await site.clients["a"].put("key", "value")
    touch("a")
    async with site.running("a", initial_cluster_state="new"):
        await site.expect_service()
        assert (await site.clients["a"].get("key"), requests()) == ("value", [])


async def test_running_node_deletes_a_late_request(site, monkeypatch):
    monkeypatch.setattr(request, "_POLL_SECONDS", 0.1)
    touch("a")
    async with site.running("a"):
        await site.expect_service()
        touch("a")
        await site.until(lambda: requests() == [])


async def test_state_existing_overrules_a_request(site):
    touch("a")
    async with site.running("a", initial_cluster_state="existing"):
        await site.expect_wait("never founds")
        assert requests() == []


async def test_request_that_cannot_be_deleted_founds_nothing_and_stops_no_member(site):
    undeletable = trio.Path("a/found")
    await undeletable.mkdir(parents=True)
    async with site.running("a"):
        await site.expect_wait(f"cannot delete {Path.cwd()}/a/found")
        await undeletable.rmdir()
        touch("a")
        await site.expect_service()
    await undeletable.mkdir()
    async with site.running("a"):
        await site.expect_service()
        assert "cannot delete an unused request" in site.log


async def test_node_founds_only_after_the_deletion_is_durable(site, monkeypatch):
    sync_dir = RealDisk.sync_dir

    def fail_after_deletion(disk: RealDisk, path: str) -> None:
        if path == "a" and not requests():
            raise OSError(errno.EIO, "Input/output error")
        sync_dir(disk, path)

    touch("a")
    with monkeypatch.context() as patch:
        patch.setattr(RealDisk, "sync_dir", fail_after_deletion)
        async with site.running("a"):
            await site.expect_wait()
    async with site.running("a"):  # as after a crash between the deletion and the founding
        await site.expect_wait()
        touch("a")
        await site.expect_service()


async def test_restore_replaces_a_request(site):
    touch("a")
    async with site.running("a"):
        await site.expect_service()
        await site.clients["a"].put("key", "value")
        await site.clients["a"].save_snapshot("backup.db")
    shutil.rmtree("a")
    touch("a")
    url = f"https://{site.peers['a']}"
    flags = f"--name=a --data-dir=a --initial-cluster=a={url} --initial-advertise-peer-urls={url}"
    await trio.run_process([*UTL, "snapshot", "restore", "backup.db", *flags.split()])
    assert requests() == []
    async with site.running("a"):
        await site.expect_service()
        assert await site.clients["a"].get("key") == "value"
