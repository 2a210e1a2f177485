"""Check that single-call commands avoid slow imports."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.plugins.tiers import nightly

#: Each of these takes longer to import than a call takes.
HEAVY = {"asyncio", "dataclasses", "hpack", "inspect", "logging", "msgspec", "ssl", "trio"}
IMPORTS = """
import os, sys
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.run import run_program
run_program(ETCDCTL, sys.argv[1:], {})
print(*sorted({name.partition(".")[0] for name in sys.modules}), file=sys.stderr)
"""
NOWHERE = ("--endpoints=127.0.0.1:1", "--command-timeout=10ms")


def imported_by(words: str, directory: Path) -> set[str]:
    environment = {key: value for key, value in os.environ.items() if not key.startswith("COVERAGE_")}
    command = [sys.executable, "-c", IMPORTS, *NOWHERE, *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=directory)
    assert done.returncode == 0, done.stderr
    return set(done.stderr.splitlines()[-1].split())


@pytest.mark.costly
@pytest.mark.parametrize(
    "words",
    [
        "get k",
        nightly("put k v"),
        nightly("del k"),
        nightly("lease grant 5"),
        "user list",
        nightly("role get r"),
        "member list",
        nightly("version"),
    ],
)
def test_single_call_command_avoids_heavy_imports(words: str, tmp_path: Path) -> None:
    assert HEAVY & imported_by(words, tmp_path) == set()


@pytest.mark.costly
def test_snapshot_save_needs_no_event_loop(tmp_path: Path) -> None:
    assert "trio" not in imported_by("snapshot save a.db", tmp_path)
