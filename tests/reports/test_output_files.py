"""An option that names an output replaces only an earlier output of its own kind."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.campaign.store import save_plan
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.explore_command import explore
from tercet.jepsen_like.history.cbor_seq import write_sequence
from tercet.net.real.launch import TERCET
from tercet.reports.lab.commands import lab
from tercet.reports.lessons.commands import lesson
from tercet.reports.player.commands import trace
from tercet.sim.common.output_files import OutputKind


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trace_bytes: bytes) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.trace").write_bytes(trace_bytes)
    Path("own.html").write_text("<!doctype html><h1>My page</h1>")
    Path("own.py").touch()
    for default_output in ("run.svg", "majority.html"):
        Path(default_output).write_text("My notes")
    save_plan(Path("run"), Plan.of(seed=1, nodes=1))


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (trace, "export run.trace -o run.trace"),
        (trace, "export run.trace -o own.html"),
        (trace, "export run.trace --svg"),
        (lesson, "export majority --core none"),
        (lesson, "export majority --core none -o own.html"),
        (lab, "check own.py"),
        (explore, "--trace own.html"),
        (campaign, "replay run/plan.json --trace run/plan.json"),
        (campaign, "shrink run/plan.json --folder run"),
        (campaign, "shrink run --folder ."),
    ],
)
def test_input_or_foreign_file_is_not_overwritten(command: click.Command, arguments: str) -> None:
    before = contents()
    result = CliRunner().invoke(command, arguments.split())
    assert result.exit_code == 2 and "is not overwritten" in result.stderr, result.output
    assert contents() == before


@pytest.mark.parametrize("form", ["html", "svg"])
def test_export_replaces_an_empty_file_and_its_earlier_output(form: str) -> None:
    Path("output").touch()
    for title in ("first title", "second title"):
        CliRunner().invoke(trace, ["export", "run.trace", "--format", form, "--title", title, "-o", "output"])
        assert title in Path("output").read_text()


@pytest.mark.costly
def test_dash_reads_standard_input_and_writes_only_the_export_to_standard_output(trace_bytes: bytes) -> None:
    before = contents()
    command = [*TERCET, "trace", "export", "-", "--svg", "--output", "-"]
    page = subprocess.run(command, input=trace_bytes, capture_output=True, check=True).stdout
    assert page.startswith(b"<svg ") and page.rstrip().endswith(b"</svg>")
    assert contents() == before


def test_export_of_standard_input_needs_the_name_of_its_output() -> None:
    result = CliRunner().invoke(trace, ["export", "-"])
    assert result.exit_code == 2 and "--output" in result.stderr


def test_cbor_export_replaces_its_earlier_output() -> None:
    for _ in range(2):
        result = CliRunner().invoke(trace, ["export", "run.trace", "--format", "cbor"])
        assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (trace, "export run.cbor --format cbor"),
        (trace, "export run.trace run.cbor --format cbor -o link"),
        (trace, "export run.trace -o run.cbor"),
        (trace, "export run.trace --format cbor -o run.html"),
        (trace, "export run.trace --format cbor -o history.cbor"),
        (lab, "check run.html"),
    ],
)
def test_export_is_kept_if_it_is_an_input_or_of_another_kind(command: click.Command, arguments: str) -> None:
    for form in ("cbor", "html"):
        assert CliRunner().invoke(trace, ["export", "run.trace", "--format", form]).exit_code == 0
    Path("link").symlink_to("run.cbor")
    Path("history.cbor").write_bytes(b"".join(write_sequence("tercet-history", 1, [])))
    before = contents()
    result = CliRunner().invoke(command, arguments.split())
    assert result.exit_code == 2 and "is not overwritten" in result.stderr, result.output
    assert contents() == before


def test_lab_deletes_the_page_of_an_earlier_failure() -> None:
    CliRunner().invoke(trace, ["export", "run.trace", "-o", "server.html"])
    Path("server.py").touch()
    assert Path("server.html").exists()
    CliRunner().invoke(lab, ["check", "server.py"])
    assert not Path("server.html").exists()


def test_page_behind_a_link_is_not_deleted() -> None:
    CliRunner().invoke(trace, ["export", "run.trace", "-o", "archived.html"])
    Path("server.html").symlink_to("archived.html")
    Path("server.py").touch()
    CliRunner().invoke(lab, ["check", "server.py"])
    assert Path("archived.html").exists() and Path("server.html").is_symlink()


@pytest.mark.parametrize("name", ["own.html", "pipe"])
def test_foreign_file_or_pipe_is_not_deleted_as_an_earlier_output(name: str) -> None:
    os.mkfifo("pipe")
    OutputKind("an image", b"<svg").remove_earlier(Path(name))
    assert Path(name).exists()
