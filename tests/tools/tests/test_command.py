"""Every tool loads, and a suite fails if one of its programs does."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from tests.tools.__main__ import tools
from tests.tools.generate.command import generate


@pytest.mark.parametrize("group", [tools, generate], ids=["tools", "generate"])
def test_help_lists_every_tool_and_each_has_its_own(group: click.Group) -> None:
    listing = CliRunner().invoke(group, ["--help"]).stdout
    context = click.Context(group)
    for name in group.list_commands(context):
        assert f"\n  {name} " in listing
        assert group.get_command(context, name).help


def test_suite_stops_if_its_installation_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "cannot run make" in CliRunner().invoke(tools, ["test-blocks"]).stderr
    (tmp_path / "make").symlink_to("/bin/false")
    result = CliRunner().invoke(tools, ["test-blocks"])
    assert result.exit_code == 1
    assert result.stderr.endswith("make exited with status 1\n")
