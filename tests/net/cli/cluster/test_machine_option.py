"""``tercet cluster --machine``: found where the user stands, and refused once, before any member starts."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.net.cli.cluster.commands import cluster
from tercet.net.startup.state_machine_loader import find_machines


def test_a_wrong_machine_is_told_once_and_nothing_is_begun(tmp_path: Path) -> None:
    data = tmp_path / "data"
    ended = CliRunner().invoke(cluster, ["--data-dir", str(data), "--machine", "shop.py"])
    assert ended.exit_code == 1
    assert ended.output == "Error: --machine shop.py: write FILE.py:CLASS, or package.module:CLASS\n"
    assert not data.exists()


def test_a_module_is_found_in_the_folder_where_the_program_is_called(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "corner_shop.py").write_text("import tercet\n\nclass Shop(tercet.StateMachine): ...\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [place for place in sys.path if place])  # as a program has it
    (shop,) = find_machines(["corner_shop:Shop"])
    assert shop.name == "shop"
