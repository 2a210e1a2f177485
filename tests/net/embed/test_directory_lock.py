"""An embedded member waits while another process uses its data directory."""

from __future__ import annotations

import pytest
import trio

import tercet


@pytest.mark.parametrize("has_data", [False, True])
def test_second_member_starts_only_after_the_first_has_stopped(has_data):
    steps = []

    async def program():
        async with tercet.member("n1", data_dir="state"):
            steps.append("enter")
            await trio.sleep(2)
            steps.append("exit")

    async def test(world):
        host = world.host("n1")
        if has_data:
            await host.run(program)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run, program)
            nursery.start_soon(host.run, program)

    tercet.SimulatedWorld(1).run(test)
    assert steps == ["enter", "exit"] * (2 + has_data)


def test_member_waits_for_a_tool_that_has_locked_only_the_wal():
    async def program():
        async with tercet.member("n1", data_dir="state"):
            pass

    async def test(world):
        host = world.host("n1")
        await host.run(program)
        lock = world._sim.world_for("n1").disk.lock("/data/state/member/wal/lock")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run, program)
            await trio.sleep(3)
            assert nursery.child_tasks
            lock.release()

    tercet.SimulatedWorld(1).run(test)


async def test_member_does_not_wait_for_its_own_process(tmp_path):
    flags = {"data_dir": tmp_path / "n1", "listen_client_urls": [], "listen_peer_urls": []}
    async with tercet.member("n1", **flags):
        with trio.fail_after(60), pytest.raises(tercet.MemberStopped, match="in use by this process"):
            async with tercet.member("n1", **flags):
                pass
