"""Tests of ``tercet cluster --machine``."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.net.cli.cluster.commands import cluster
from tercet.net.startup.state_machine_loader import find_machines


def test_invalid_machine_is_reported_once_before_anything_starts(tmp_path: Path) -> None:
    data = tmp_path / "data"
    ended = CliRunner().invoke(cluster, ["--data-dir", str(data), "--machine", "shop.py"])
    assert ended.exit_code == 1
    assert ended.output == "Error: --machine shop.py: expected FILE.py:CLASS or package.module:CLASS\n"
    assert not data.exists()


def test_machine_module_is_found_in_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "corner_shop.py").write_text("import tercet\n\nclass Shop(tercet.StateMachine): ...\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [place for place in sys.path if place])  # as for an installed script
    (shop,) = find_machines(["corner_shop:Shop"])
    assert shop.name == "shop"
