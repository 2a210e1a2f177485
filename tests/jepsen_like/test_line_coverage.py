"""The line coverage report names functions that were never entered and lines that never ran."""

from __future__ import annotations

import json
from pathlib import Path

from click.testing import CliRunner

from tercet.core.mvcc import pagination
from tercet.jepsen_like.campaign.line_coverage import find_uncovered
from tercet.jepsen_like.campaign_command import campaign


def test_campaign_reports_uncovered_code(tmp_path: Path) -> None:
    options = "--coverage --seeds 1..2 --seconds 1 --workload register --faults none --folder"
    invoked = CliRunner().invoke(campaign, ["run", *options.split(), str(tmp_path)])
    assert invoked.exit_code == 0, invoked.output
    assert "not covered in core and net" in invoked.output
    report = (tmp_path / "lines.txt").read_text()
    parts = dict(part.split("\n", 1) for part in report.split("\n\n"))
    assert "Committer.install" in parts["net/storage/committer.py"]
    assert "Committer._commit:" not in parts["net/storage/committer.py"], "it ran"
    assert "never executed: " in parts["net/storage/committer.py"]
    outcomes = [json.loads(line) for line in (tmp_path / "campaign.jsonl").read_text().splitlines()]
    assert len(outcomes[1]["lines"]) < len(outcomes[0]["lines"]), "each line is reported once"


def test_every_function_is_uncovered_without_runs() -> None:
    rows = {row.path: row for row in find_uncovered({})}
    assert f"{pagination.__name__.partition('.')[2].replace('.', '/')}.py" in rows
    assert not any(row.lines for row in rows.values())
    assert "net/real/disk.py" not in rows, "no simulated member uses it"
    assert not any("Backend.get:" in function for function in rows["net/world.py"].functions), "a protocol"
