"""Take the monitor through the steps of ``examples/monitor.md`` in the simulator."""

from __future__ import annotations

import shutil
from typing import Any

import httpx
import monitor
import pytest
import trio
from monitor import TLS, Monitor, serve

import tercet
from tercet.net.client.recipes.spread.table_view import BUCKETS

pytestmark = pytest.mark.nightly


class MonitorV2(Monitor, name="monitor", version=2):
    """A release with a new field, which its upgrade fills."""

    contacts: tercet.Table[str, str]

    def upgrade(self, version: int) -> None:
        self.contacts.update(dict.fromkeys(self.sites, "ops"))

    @tercet.query
    def contact(self, url: str) -> str:
        return self.contacts[url]


async def request(method: str, url: str) -> Any:
    async with httpx.AsyncClient(verify=TLS, trust_env=False) as web:
        return (await web.request(method, url)).raise_for_status().json()


@tercet.simulate(faults="none", seeds=1)
async def test_growth_deployment_lost_disk_and_restore(
    world: tercet.SimulatedWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = {name: name for name in ("n1", "n2", "n3")}
    programs = {}
    urls: list[str] = []

    async def start(*names: str, seconds: float = 7) -> None:
        """Start nodes. Then check that each node is a member and has work, which takes a TTL."""
        for name in names:
            programs[name] = world.host(name).start(serve, name, dict(peers), "0.0.0.0:80")
        await trio.sleep(seconds)
        async with tercet.connect() as db:
            assert sorted(member.name for member in await db.members()) == sorted(programs)
        owners = await request("GET", f"http://{names[0]}/owners")
        assert len(owners) == BUCKETS and set(owners.values()) == set(programs)

    async def check_service(name: str) -> None:
        """Add a site that is down. Check that it is probed, and announced with all earlier ones."""
        urls.append(f"http://site/{len(urls)}")
        await request("PUT", f"http://{name}/sites?url={urls[-1]}")
        await trio.sleep(5)
        async with tercet.connect() as db:
            assert await db.get("announced") == " ".join(urls)

    world.host("site")
    await start(*peers, seconds=5)
    await check_service("n1")

    # Deploy a release that also lists a fourth node, and start that node.
    monkeypatch.setattr(monitor, "Monitor", MonitorV2)  # a running member keeps its class
    peers["n4"] = "n4"
    for name in ("n1", "n2", "n3"):
        await programs[name].stop()
        await start(name)
    await start("n4", seconds=12)
    await check_service("n4")

    # Lose the disk of the founder.
    await programs["n1"].stop(grace=0)
    await world.host("n1").run(shutil.rmtree, "n1.etcd")
    await start("n1", seconds=20)
    await check_service("n1")

    # Back up, lose all disks, and restore.
    await request("POST", "http://n2/backup")
    await request("PUT", "http://n2/sites?url=http://site/later")
    for name in peers:
        await programs[name].stop(grace=0)
        await world.host(name).run(shutil.rmtree, f"{name}.etcd")
    await world.host("n2").run(
        "tercetutl snapshot restore /data/backup.db --name n2 --data-dir /data/n2.etcd "
        "--initial-cluster n2=http://n2:2380 --initial-advertise-peer-urls http://n2:2380"
    )
    await start(*peers, seconds=25)
    await check_service("n3")
    assert list(await request("GET", "http://n3/sites")) == urls
    async with tercet.connect() as db:
        assert await db.call(MonitorV2.contact, urls[0]) == "ops"
