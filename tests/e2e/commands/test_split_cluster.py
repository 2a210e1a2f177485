"""``tercet top`` with endpoints in two incarnations."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, Cluster


@pytest.mark.costly
def test_top_fails_for_a_recovered_copy_among_its_endpoints(tmp_path: Path) -> None:
    for name in ("original", "copy"):
        (tmp_path / name).mkdir()
    with Cluster(tmp_path / "original") as original:
        [member] = original.members
        member.stop()
        copy = Cluster(tmp_path / "copy", flags=["--force-new-cluster"])
        subprocess.run(["cp", "-a", member.data_dir, copy.members[0].data_dir], check=True)
        member.start()
        original.wait_healthy()
        with copy:
            endpoints = f"{member.endpoint},{copy.members[0].endpoint}"
            argv = [sys.executable, "-m", "tercet", "top", "--once", "--endpoints", endpoints]
            top = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert top.returncode == 1 and "Split" in top.stdout
