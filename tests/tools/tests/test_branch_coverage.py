"""The coverage report names the functions that were never entered and the branches that were never taken."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import tercet

from tests.support.paths import ROOT
from tests.tools.branch_coverage import load_reasons


@pytest.mark.nightly
def test_campaign_reports_missed_branches(tmp_path: Path) -> None:
    options = ["--seeds", "1..9", "--cpu-seconds", "0.001", "--output", str(tmp_path / "branches.txt")]
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.tools", "coverage", *options], cwd=ROOT, text=True
    )
    assert "seeds 1..1 take" in output
    shares = {
        area: float(share) for area, share in re.findall(r"(?m)^([A-Za-z ]+?) +\d+ +\d+ +(\S+)%", output)
    }
    assert 0 < shares["state machines"] < shares["all areas"] < shares["Raft"] < 95
    report = (tmp_path / "branches.txt").read_text()
    parts = dict(part.split("\n", 1) for part in report.strip().split("\n\n"))
    committer = parts["net/storage/committer.py (storage)"]
    assert ": never entered" in report
    assert re.search(r"Committer\.\w+: \d+->", committer)
    assert re.search(r"_check_name_and_version: \d+->", report), "tracing precedes the imports"
    assert "net/real/" not in report, "no simulated member uses it"


def test_every_reason_names_an_existing_function() -> None:
    root = Path(tercet.__file__).parent
    for path, name in load_reasons():
        assert f"def {name.rpartition('.')[2]}(" in (root / path).read_text(), (path, name)
