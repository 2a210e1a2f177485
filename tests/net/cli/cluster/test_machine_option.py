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


def write_package(directory: Path, has_init: bool) -> str:
    (directory / "machines").mkdir(parents=True)
    if has_init:
        (directory / "__init__.py").touch()
    (directory / "limits.py").write_text("SEATS = 7\n")
    source = (
        "import tercet\nfrom ..limits import SEATS\nclass Hall(tercet.StateMachine):\n    free: int = SEATS\n"
    )
    (directory / "machines" / "hall.py").write_text(source)
    return f"{directory}/machines/hall.py:Hall"


@pytest.mark.parametrize("has_init", [True, False])
def test_machine_file_with_relative_imports_is_loaded_from_its_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_init: bool
) -> None:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    (hall,) = find_machines([write_package(tmp_path / f"booking_{has_init}", has_init)])
    assert hall.machine().free == 7


def test_machine_package_with_the_name_of_another_module_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    with pytest.raises(
        ValueError, match=r"the name queue does not import its package .* rename that directory"
    ):
        find_machines([write_package(tmp_path / "queue", True)])
