"""The default loads, those of Kubernetes, and a missing reference."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.tools.bench import kubernetes
from tests.tools.bench.commands import bench


@pytest.mark.nightly
@pytest.mark.needs("etcd37", "h2load")
def test_default_loads_run_on_both_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    arguments = ["--members", "1", "--load", "16x16", "--rounds", "1", "--seconds", "0.5"]
    result = CliRunner().invoke(bench, arguments)
    assert result.exit_code == 0, result.output


@pytest.mark.nightly
@pytest.mark.needs("etcd37")
def test_kubernetes_loads_run_on_both_servers_with_mutual_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(kubernetes, "_LARGE_LISTS", {2: 600_000})
    result = CliRunner().invoke(bench, ["--kubernetes", "--seconds", "0.1", "--rounds", "1"])
    assert result.exit_code == 0, result.output
    assert all(load in result.stdout for load in ("30 updates", "16 writers", "56 concurrent lists"))


def test_missing_reference_is_reported_with_installation_instructions() -> None:
    result = CliRunner().invoke(bench, [], env={"PATH": ""})
    assert result.exit_code == 2
    assert "'etcd37' is not on PATH. `python -m tests.tools install etcd` builds it." in result.stderr
