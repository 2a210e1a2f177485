"""Tests for the ``tercet trace`` commands."""

from __future__ import annotations

import json
from pathlib import Path

import cbor2
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from tercet.core.trace import Start, Step, Trace, TraceEncoder, write_trace
from tercet.reports.player import commands


def run(*arguments: object) -> Result:
    return CliRunner().invoke(commands.trace, [str(argument) for argument in arguments])


@pytest.fixture
def file(tmp_path: Path, trace_bytes: bytes) -> Path:
    path = tmp_path / "run.trace"
    path.write_bytes(trace_bytes)
    return path


def test_verify_accepts_unmodified_trace(file: Path, trace: Trace) -> None:
    result = run("verify", file)
    assert result.exit_code == 0, result.output
    assert result.output.startswith(f"valid: {len(trace.records)} records of 3 nodes (n1, n2, n3)")
    row = json.loads(run("verify", "--json", file).output)
    assert (row["verdict"], row["mismatches"], row["seed"], row["truncated"]) == ("valid", [], 1, False)


def test_cbor_export_round_trips_and_detects_truncation(file: Path, trace: Trace) -> None:
    assert run("export", file, "--format", "cbor").exit_code == 0
    written = file.with_suffix(".cbor")
    assert run("verify", written).output == run("verify", file).output
    first = cbor2.loads(written.read_bytes())
    assert (first["format"], first["version"], first["fields"]["Note"][0]) == ("tercet-trace", 2, "node")
    written.write_bytes(written.read_bytes()[:-1])
    cut = run("verify", written)
    assert cut.exit_code == 2
    assert f"truncated in item {len(trace.records) + 1}" in cut.output


def test_verify_reports_position_of_mismatch(file: Path, trace: Trace) -> None:
    data = bytearray(file.read_bytes())
    step = next(record for record in trace.records if isinstance(record, Step) and record.effects.entries)
    at = data.index(step.digest)
    data[at] ^= 1
    file.write_bytes(data)
    result = run("verify", file)
    assert result.exit_code == 1
    place = trace.records.index(step)
    assert f"mismatch at record {place}, n1 step {step.sequence}: digest" in result.output
    (mismatch,) = json.loads(run("verify", "--json", file).output)["mismatches"]
    assert (mismatch["record"], mismatch["what"]) == (place, "digest")


def test_verify_returns_unknown_for_trace_without_steps(file: Path, trace: Trace) -> None:
    file.write_bytes(TraceEncoder().begin(trace.header))
    assert run("verify", file).exit_code == 2


@pytest.mark.parametrize(
    ("world", "omitted"),
    [("real", (Start, Step)), ("real", (Start,)), ("simulated", (Start,))],
    ids=["file of a member", "start of a real member", "start of a simulated member"],
)
def test_verify_returns_unknown_for_incomplete_trace_unless_a_step_differs(
    file: Path, trace: Trace, world: str, omitted: tuple[type, ...]
) -> None:
    records = [record for record in trace.records if not (record.node == 3 and isinstance(record, omitted))]
    incomplete = Trace(replace(trace.header, world=world), tuple(records), truncated=False)
    file.write_bytes(write_trace(incomplete))
    result = run("verify", file)
    assert result.exit_code == 2
    assert result.stdout.startswith("unknown: ")
    assert json.loads(run("verify", "--json", file).stdout)["verdict"] == "unknown"

    step = next(record for record in records if isinstance(record, Step) and record.node == 1)
    records[records.index(step)] = replace(step, digest=bytes(16))
    file.write_bytes(write_trace(replace(incomplete, records=tuple(records))))
    assert run("verify", file).exit_code == 1


def test_unreadable_file_gives_one_line_error(tmp_path: Path) -> None:
    junk = tmp_path / "junk"
    junk.write_bytes(b"junk")
    for path, text in ((junk, "not a trace"), (tmp_path / "none", "No such file or directory")):
        result = run("verify", path)
        assert result.exit_code == 2
        assert text in result.output
        assert len(result.output.splitlines()) == 1


def test_verify_accepts_truncated_trace(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-3])
    result = run("verify", file)
    assert result.exit_code == 0
    assert "the last record is truncated" in result.output


def test_show_prints_steps_and_applies_filters(file: Path) -> None:
    lines = run("show", file).output.splitlines()
    elected = "n1  receives from n2: vote granted · becomes leader in term 1 · appends entry 1"
    assert any(elected in line for line in lines)
    assert any("cut off: n1" in line for line in lines)
    rejection = "The response is for a request that is no longer pending. (vote of 3 in term 1) [Raft 5.2]"
    assert any(line.endswith(rejection) for line in lines)
    some = run("show", file, "--node", "n2", "--count", "5").output.splitlines()
    assert len(some) == 5
    assert all("n2" in line for line in some)
    assert len(run("show", file, "--all").output.splitlines()) > 2 * len(lines)


def test_export_writes_html_and_svg(file: Path) -> None:
    result = run("export", file, "--title", "a lesson")
    assert result.exit_code == 0
    assert "a lesson" in file.with_suffix(".html").read_text()
    target = file.with_name("picture.svg")
    assert run("export", file, "--svg", "--at", "100", "-o", target).output.strip() == str(target)
    assert target.read_text().startswith("<svg")
    assert run("export", file, "-o", file / "impossible").exit_code == 2


def test_verify_merges_per_member_files(tmp_path: Path, trace: Trace) -> None:
    from tercet.core.trace import _frame

    files = []
    for node in trace.nodes:
        path = tmp_path / f"n{node}.trace"
        header = TraceEncoder().begin(replace(trace.header, members=((node, f"n{node}"),)))
        path.write_bytes(header + b"".join(_frame(record) for record in trace.records if record.node == node))
        files.append(path)
    result = run("verify", *files)
    assert result.exit_code == 0
    assert "3 nodes (n1, n2, n3)" in result.output
