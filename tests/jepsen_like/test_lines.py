"""Lines that no run has executed are named: those of functions never entered, and single ones."""

from __future__ import annotations

import json
from pathlib import Path

from click.testing import CliRunner

from tercet.core.mvcc import pagination
from tercet.jepsen_like.campaign.commands import campaign
from tercet.jepsen_like.campaign.line_coverage import find_unvisited


def test_a_campaign_names_what_never_ran(tmp_path: Path) -> None:
    options = "--coverage --seeds 1..2 --seconds 1 --workload register --faults none --folder"
    invoked = CliRunner().invoke(campaign, ["run", *options.split(), str(tmp_path)])
    assert invoked.exit_code == 0, invoked.output
    assert "no run has entered" in invoked.output
    told = (tmp_path / "lines.txt").read_text()
    parts = dict(part.split("\n", 1) for part in told.split("\n\n"))
    assert "Keeper.install" in parts["net/storage/committer.py"]
    assert "Keeper._commit:" not in parts["net/storage/committer.py"], "it ran"
    assert "never executed: " in parts["net/storage/committer.py"]
    outcomes = [json.loads(line) for line in (tmp_path / "campaign.jsonl").read_text().splitlines()]
    assert len(outcomes[1]["lines"]) < len(outcomes[0]["lines"]), "each line is told once"


def test_without_any_run_every_function_is_named() -> None:
    rows = {row.path: row for row in find_unvisited({})}
    assert f"{pagination.__name__.partition('.')[2].replace('.', '/')}.py" in rows
    assert not any(row.lines for row in rows.values())
    assert "net/real/disk.py" not in rows, "no simulated member uses it"
    assert not any("Backend.get:" in function for function in rows["net/world.py"].functions), "a protocol"
