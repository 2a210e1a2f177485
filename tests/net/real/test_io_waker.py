"""The Raft task serves sockets and disk completions itself."""

from __future__ import annotations

import os
import socket
import threading
import time
from pathlib import Path

import pytest
import trio
import trio.testing

from tercet.net.common import portable
from tercet.net.real.disk import RealDisk
from tercet.net.real.io_waker import EpollIoWaker
from tercet.net.real.world import RealConnection

pytestmark = pytest.mark.skipif(not portable.HAS_EPOLL, reason="needs epoll")


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("how", ["sleep", "checkpoint"])
async def test_callbacks_run_in_the_waiting_task(tmp_path: Path, how: str, durable: bool) -> None:
    waker = EpollIoWaker()
    file = RealDisk(durable=durable).open(str(tmp_path / "file"), create=True)
    near, far = socket.socketpair()
    tasks: list[trio.lowlevel.Task] = []

    def callback(_: object) -> bool:
        tasks.append(trio.lowlevel.current_task())
        waker.wake()
        return True

    async def loop() -> None:
        nursery.start_soon(RealConnection(near, "client").receive_each, callback)
        await trio.testing.wait_all_tasks_blocked()
        far.send(b"request")
        waker.start_persist(file, 0, b"record", callback)
        while len(tasks) < 2:
            await (waker.sleep_until(time.monotonic() + 60) if how == "sleep" else waker.checkpoint())

    with near, far, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            await waker.run(loop)
            nursery.cancel_scope.cancel()
    file.close()
    assert tasks == [trio.lowlevel.current_task()] * 2


async def test_a_cancelled_loop_waits_for_its_write_while_connections_are_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is closed during the write, which must not close the descriptor that the thread uses."""
    may_sync = threading.Event()
    results: list[float | OSError] = []
    descriptors: list[int] = []

    def sync_data(descriptor: int) -> None:
        assert may_sync.wait(60)
        os.fsync(descriptor)
        descriptors.append(descriptor)

    def on_data(data: bytes) -> bool:
        assert results == []
        may_sync.set()
        return False

    async def receive() -> None:
        await trio.testing.wait_all_tasks_blocked()
        far.send(b"request")
        await RealConnection(near, "client").receive_each(on_data)

    async def loop() -> None:
        waker.start_persist(file, 0, b"record", results.append)
        file.close()
        scope.cancel()
        await waker.sleep_until(time.monotonic() + 1000)

    monkeypatch.setattr(portable, "sync_data", sync_data)
    waker = EpollIoWaker()
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    near, far = socket.socketpair()
    with near, far:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            with trio.CancelScope() as scope:
                await waker.run(loop)
            assert [type(result) for result in results] == [float]
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptors[0])
