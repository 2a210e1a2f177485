"""A run depends on neither the path rules nor the error numbers and messages of the real machine.

These tests imitate another platform. ``python -m tests.tools test-windows`` compares whole runs under Wine.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import PurePath, PureWindowsPath

import pytest

import tercet
from tercet.net.common.directories import sync_ancestors
from tercet.net.statemachine import errors
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.fs import paths

LIKE_MACOS = """import errno, os
errno.ECONNRESET, errno.ETIMEDOUT, errno.ECONNREFUSED = 54, 60, 61
os.strerror = lambda code: "another message"
"""
FAIL_CONNECTIONS = """import errno
from tercet.sim.world.world import SimWorld
sim = SimWorld(0, ("a", "b"))
async def show_error(call):
    try:
        await call
    except OSError as error:
        print(error.strerror)
async def main():
    a, b = sim.world_for("a"), sim.world_for("b")
    await show_error(a.net.connect("b", 80))
    await b.net.listen("0.0.0.0", 80)
    for code in (errno.ECONNRESET, errno.ETIMEDOUT):
        connection = await a.net.connect("b", 80)
        connection.fail(code)
        await show_error(connection.receive(1))
sim.run(main)
print(sim.engine.digest)
"""


def use_windows_paths(patch: pytest.MonkeyPatch) -> None:
    create = PurePath.__new__
    patch.setattr(
        PurePath, "__new__", lambda cls, *parts: create(PureWindowsPath if cls is PurePath else cls, *parts)
    )


def test_path_on_a_disk_keeps_its_slashes() -> None:
    synced: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        use_windows_paths(patch)
        sync_ancestors("/data/member/wal", synced.append)
    assert synced == ["/data/member", "/data", "/"]


def test_error_of_a_state_machine_omits_the_directory_of_its_source() -> None:
    divide = eval(compile("lambda: 1 / 0", r"C:\project\shop.py", "eval"))
    with pytest.raises(ZeroDivisionError) as caught:
        divide()
    with pytest.MonkeyPatch.context() as patch:
        use_windows_paths(patch)
        location = errors._location_in_file_of(divide, caught.value)
    assert location == " (shop.py, line 1)"


@pytest.mark.costly
def test_failed_connections_have_the_same_messages_and_digest() -> None:
    here, elsewhere = (
        subprocess.check_output([sys.executable, "-c", prelude + FAIL_CONNECTIONS], text=True)
        for prelude in ("", LIKE_MACOS)
    )
    assert here.startswith("Connection refused\nConnection reset by peer\nConnection timed out\n")
    assert elsewhere == here


def test_file_operation_on_windows_names_its_caller_and_wsl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "IS_UNIX", False)

    @tercet.simulate(seeds=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(lambda: os.mkdir("d"))

    with pytest.raises(Escape, match=rf"'d' called from {__name__}:\d+: .* use WSL"):
        test()
