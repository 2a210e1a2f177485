"""An option that names an output replaces only an earlier output of its own kind."""

from __future__ import annotations

import fcntl
import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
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
from tercet.net.real.pipes import write_output
from tercet.reports.lab.commands import lab
from tercet.reports.lessons.commands import lesson
from tercet.reports.player.commands import trace
from tercet.sim.common.output_files import OutputKind

from tests.support.e2e.processes import wait_until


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


@pytest.mark.costly
def test_dash_works_with_sockets(trace_bytes: bytes) -> None:
    ours, theirs = socket.socketpair()
    command = [*TERCET, "trace", "export", "-", "--svg", "--output", "-"]
    with ours, theirs, subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno()) as process:
        theirs.close()
        ours.sendall(trace_bytes)
        ours.shutdown(socket.SHUT_WR)
        page = b"".join(iter(lambda: ours.recv(1 << 16), b""))
    assert process.returncode == 0 and page.startswith(b"<svg ")


def test_dash_appends_to_the_file_behind_standard_output(capfd: pytest.CaptureFixture[str]) -> None:
    os.write(1, b"earlier\n")
    assert CliRunner().invoke(trace, ["export", "run.trace", "--svg", "-o", "-"]).exit_code == 0
    assert capfd.readouterr().out.startswith("earlier\n<svg ")


def test_file_named_dash_is_written_if_the_argument_has_a_directory() -> None:
    assert CliRunner().invoke(trace, ["export", "run.trace", "--svg", "-o", "./-"]).exit_code == 0
    assert Path("-").read_text().startswith("<svg ")


def test_input_named_like_a_secret_is_read_if_it_exists() -> None:
    name = "3f9a7c1e" * 8
    assert f"{name}.trace: No such file" in CliRunner().invoke(trace, ["show", f"{name}.trace"]).stderr
    os.rename("run.trace", name)
    assert CliRunner().invoke(trace, ["show", name]).exit_code == 0


def test_second_writer_of_a_file_says_that_it_waits_and_then_replaces_all_of_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def is_waiting() -> bool:
        locks = Path("/proc/locks").read_text().splitlines()
        return any("->" in lock and f":{os.stat('page').st_ino} " in lock for lock in locks)

    with ThreadPoolExecutor(1) as executor, open("page", "wb", 0) as first:
        fcntl.flock(first, fcntl.LOCK_EX)
        first.write(b"the first ")
        second = executor.submit(write_output, "page", b"second")
        wait_until("the second writer waits or ends", lambda: is_waiting() or second.done())
        first.write(b"page")
        assert Path("page").read_bytes() == b"the first page"
    assert Path("page").read_bytes() == b"second"
    write_output("page", b"third")
    assert capsys.readouterr().err == "waiting for another process to unlock page\n"


@pytest.mark.parametrize("has_reader", [True, False])
def test_writer_says_that_it_waits_for_the_reader_of_a_pipe(
    has_reader: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    os.mkfifo("pipe")
    data = bytes(1 << 20)  # more than the pipe holds
    with ThreadPoolExecutor(1) as executor, ExitStack() as files:
        if has_reader:
            files.callback(os.close, os.open("pipe", os.O_RDONLY | os.O_NONBLOCK))
        written = executor.submit(write_output, "pipe", data)
        try:
            if not has_reader:
                wait_until("the writer says so", lambda: "waiting for a reader" in capsys.readouterr().err)
        finally:
            received = Path("pipe").read_bytes()
        written.result()
    assert received == data and "waiting" not in capsys.readouterr().err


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
