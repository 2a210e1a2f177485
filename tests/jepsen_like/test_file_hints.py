"""Hints for files that are passed to the wrong command."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.core.trace import Header, Trace, write_trace
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.check_command import check
from tercet.jepsen_like.file_hints import file_hint
from tercet.jepsen_like.history.format import encode
from tercet.reports.player.commands import trace
from tercet.reports.trace.cbor import pack_trace

from tests.tools.synthetic_history import etcd_history


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A directory with one file of each kind."""
    recorded = Trace(Header(), (), truncated=False)
    (tmp_path / "run.trace").write_bytes(write_trace(recorded))
    (tmp_path / "trace.cbor").write_bytes(pack_trace(recorded))
    (tmp_path / "history.cbor").write_bytes(encode(etcd_history(5, seed=1)))
    (tmp_path / "seed-1").mkdir()
    (tmp_path / "seed-1" / "outcome.json").touch()
    (tmp_path / "campaign.jsonl").touch()
    (tmp_path / "else").touch()
    return tmp_path


@pytest.mark.parametrize(("name", "words"), [
    ("run.trace", "a trace: tercet trace show"),
    ("trace.cbor", "a trace: tercet trace show"),
    ("history.cbor", "a history: tercet check"),
    ("seed-1", "a stored run: tercet campaign report"),
    ("seed-1/outcome.json", "a stored run: tercet campaign report"),
    (".", "a campaign: tercet campaign report"),
])  # fmt: skip
def test_known_file_gets_a_hint_with_its_command(folder: Path, name: str, words: str) -> None:
    what, _, known_by = words.partition(": tercet ")
    hint = file_hint(folder / name)
    assert hint.startswith(f"; this is {what}: ") and f"tercet {known_by} " in hint


@pytest.mark.parametrize("name", ["else", "nothing"])
def test_unknown_file_gets_no_hint(folder: Path, name: str) -> None:
    assert file_hint(folder / name) == ""


def test_each_command_recognizes_files_of_the_others(folder: Path) -> None:
    for command, words, hint in (
        (check, ["run.trace"], "this is a trace"),
        (trace, ["verify", "history.cbor"], "this is a history"),
        (campaign, ["replay", "run.trace"], "this is a trace"),
        (campaign, ["report", "history.cbor"], "this is a history"),
        (check, ["nothing"], "No such file or directory"),
    ):
        found = CliRunner().invoke(command, [*words[:-1], str(folder / words[-1])])
        assert found.exit_code == 2
        assert hint in found.output


def test_check_reads_only_histories_in_a_campaign_directory(folder: Path) -> None:
    (folder / "n1.log").write_text("a member's log output")
    found = CliRunner().invoke(check, [str(folder)])
    assert found.exit_code == 0
    assert len([line for line in found.output.splitlines() if not line.startswith(" ")]) == 1


def test_unwritable_trace_path_is_rejected_before_the_run(tmp_path: Path) -> None:
    found = CliRunner().invoke(
        campaign, ["replay", str(tmp_path), "--trace", os.fspath(tmp_path / "none" / "run.trace")]
    )
    assert found.exit_code == 2
    assert f"no such directory: {tmp_path / 'none'}" in found.output


@pytest.mark.parametrize(("field", "message"), [
    ('"knobs": {"snapshot_count": -5}', "snapshot_count must not be negative"),
    ('"secnds": 1', "unknown field"),
])  # fmt: skip
def test_mistake_in_an_edited_plan_is_named_without_a_hint(folder: Path, field: str, message: str) -> None:
    (folder / "seed-1" / "plan.json").write_text(f'{{"seed": 1, {field}}}')
    found = CliRunner().invoke(campaign, ["replay", str(folder / "seed-1")])
    assert found.exit_code == 2
    assert message in found.output and "this is a stored run" not in found.output
