"""The coverage report names the functions that were never entered and the branches that were never taken."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

import tercet
from tercet.jepsen_like.campaign.branch_coverage import load_reasons
from tercet.jepsen_like.campaign_command import campaign


@pytest.mark.costly
def test_campaign_reports_missed_branches(tmp_path: Path) -> None:
    options = "--coverage --seeds 1..2 --seconds 1 --workload register --faults none --folder"
    invoked = CliRunner().invoke(campaign, ["run", *options.split(), str(tmp_path)])
    assert invoked.exit_code == 0, invoked.output
    shares = {
        area: float(share)
        for area, share in re.findall(r"(?m)^([A-Za-z ]+?) +\d+ +\d+ +(\S+)%", invoked.output)
    }
    assert 0 < shares["snapshots"] < shares["Raft"] < 95
    report = (tmp_path / "branches.txt").read_text()
    parts = dict(part.split("\n", 1) for part in report.strip().split("\n\n"))
    committer = parts["net/storage/committer.py (storage)"]
    assert "Committer.install: never entered" in committer
    assert re.search(r"Committer\.\w+: \d+->", committer)
    assert re.search(r"_check_name_and_version: \d+->", report), "tracing precedes the imports"
    assert "net/real/" not in report, "no simulated member uses it"
    outcomes = [json.loads(line) for line in (tmp_path / "campaign.jsonl").read_text().splitlines()]
    assert len(outcomes[1]["arcs"]) < len(outcomes[0]["arcs"]), "each arc is reported once"


def test_every_reason_names_an_existing_function() -> None:
    root = Path(tercet.__file__).parent
    for path, name in load_reasons():
        assert f"def {name.rpartition('.')[2]}(" in (root / path).read_text(), (path, name)
