"""Tests of the port check of ``tercet cluster``."""

from __future__ import annotations

import socket
from pathlib import Path

from click.testing import CliRunner

from tercet.net.cli.cluster.commands import cluster


def test_port_in_use_is_reported_before_data_is_created(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        data = tmp_path / "data"
        found = CliRunner().invoke(
            cluster, ["--port", str(port), "--port-step", "2", "--data-dir", str(data)]
        )
    assert found.exit_code == 1
    assert str(port) in found.output and "is listening on it: stop it" in found.output
    assert not data.exists()
