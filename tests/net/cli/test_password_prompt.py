"""Tests of the password prompt of the ``tercet`` commands."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner

from tercet.net.cli.cluster.commands import cluster
from tercet.net.cli.ctl.top import top


@pytest.mark.parametrize(("command", "arguments"), [(top, ["--once"]), (cluster, ["replace", "n1"])])
def test_end_of_input_reports_how_to_pass_the_password(command: click.Command, arguments: list[str]) -> None:
    result = CliRunner().invoke(command, [*arguments, "--user=root"], input="")
    assert result.exit_code == 2
    assert "the password of root is missing: pass --user root:PASSWORD" in result.output
