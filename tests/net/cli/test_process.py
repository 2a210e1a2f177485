"""Tests of how the member process exits."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

FAILS_WHILE_IT_STOPS = """
import os, signal, sys, trio
from types import SimpleNamespace as Thing
from tercet.net.cli import process

async def run_member(world, config, *, create_player, task_status):
    replica = Thing(member_id=1, cluster_id=1)
    addresses = {"client_addresses": (), "peer_addresses": ()}
    task_status.started(Thing(replica=replica, ready=trio.Event(), **addresses))
    os.kill(os.getpid(), signal.SIGTERM)
    try:
        await trio.sleep_forever()
    finally:
        raise OSError(28, "No space left on device")

process.run_member = run_member
sys.exit(process.run_command_line(["--data-dir", sys.argv[1]], {}))
"""


@pytest.mark.costly
def test_error_during_shutdown_is_reported_without_traceback(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FAILS_WHILE_IT_STOPS, str(tmp_path / "data")]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 1
    assert "\ntercet: " in done.stderr
    assert "Traceback" not in done.stderr
