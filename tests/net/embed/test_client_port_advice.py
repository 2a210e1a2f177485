"""A member without a client port says how to open one wherever it advises ``tercetctl``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

import tercet

from tests.support.net.deployment import Deployment, simulated


class Counter(tercet.StateMachine):
    count: int = 0

    @tercet.command
    def increment(self) -> None:
        self.count += 1


@pytest.mark.parametrize("has_client_ports", [False, True])
@simulated
async def test_rejected_departure(site: Deployment, has_client_ports: bool) -> None:
    site.has_client_ports = has_client_ports
    a, b, c = site.add("abc")
    await site.start(a, b, c)
    await site.until(site.has_converged)
    await site.stop(c)
    await trio.sleep(3)
    a.leaves.set()
    await site.expect(a, "tercetctl member remove", 20)
    assert ("listen_client_urls" in str(a.error)) != has_client_ports


@pytest.mark.costly
def test_call_of_a_renamed_state_machine() -> None:
    async def increment(client_urls: list[str], seconds: float) -> str:
        async with tercet.member("a", machines=[Counter], listen_client_urls=client_urls) as db:
            try:
                await db.call(Counter.increment)
            except tercet.Rejected as error:
                return str(error)
            await trio.sleep(seconds)
        return ""

    async def scenario(world: tercet.SimulatedWorld) -> None:
        host = world.host("a")
        program = host.start(increment, ["http://127.0.0.1:2379"], 10)
        await trio.sleep(3)
        await host.run("tercetctl machine rename counter tally")
        await program.wait()
        assert (await host.run(increment, [], 0)).count("listen_client_urls") == 1

    tercet.SimulatedWorld(1).run(scenario)


@pytest.mark.costly
async def test_warning_keeps_its_caller(tmp_path: Path) -> None:
    log = tmp_path / "log"
    flags = {"data_dir": tmp_path / "data", "listen_client_urls": [], "listen_peer_urls": []}
    async with tercet.member("a", machines=[Counter], **flags) as db:
        await db.call(Counter.increment)
    async with tercet.member("a", log_outputs=str(log), **flags):
        with trio.fail_after(90):
            while "tercetctl" not in log.read_text():  # noqa: ASYNC110
                await trio.sleep(0.05)
    (line,) = [json.loads(line) for line in log.read_text().splitlines() if "tercetctl" in line]
    assert "listen_client_urls" in line["remedy"]
    assert "rollout" in line["caller"]
