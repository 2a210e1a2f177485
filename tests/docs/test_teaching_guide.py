"""Record a real outage with the commands of docs/teaching.md, and play it."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.core.trace import Trace, merge, read_trace
from tercet.reports.i18n import render_phrase
from tercet.reports.player import commands
from tercet.reports.player.what_if import Branch, WhatIfRequest, handle_request
from tercet.reports.trace.view import view_of

from tests.support.docs.shell import Command, Shell, run_commands, sections
from tests.support.paths import DOCS

pytestmark = pytest.mark.xdist_group("teaching-guide")


def commands_of(page: str, heading: str) -> list[Command]:
    return sections((DOCS / page).read_text(encoding="utf-8"))[heading]


RECORDING = commands_of("teaching.md", "Record a real outage")


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Return the traces of n1, n2 and n3."""
    directory = tmp_path_factory.mktemp("outage")
    with closing(Shell(directory)) as shell:
        run_commands(RECORDING, shell)
    return sorted(directory.glob("*.trace*"))


def merged(files: list[Path]) -> Trace:
    return merge(read_trace(file.read_bytes()) for file in files)


def test_chinese_guide_has_the_same_commands() -> None:
    assert commands_of("zh/teaching.md", "记录一次真实的故障") == RECORDING


@pytest.mark.costly
def test_recording_shows_a_member_that_starts_crashes_and_returns(files: list[Path]) -> None:
    assert [file.name for file in files] == ["n1.trace", "n2.trace", "n3.trace"]
    view = view_of(merged(files))
    assert "incomplete" not in dict(view.facts)
    _, _, _, crash, restart, *_ = [step for step in view.steps if step.kind in ("start", "crash")]
    assert (crash.kind, restart.kind) == ("crash", "start")
    assert crash.downs == (restart.node,)


def test_recording_can_be_branched_before_and_after_the_crash(files: list[Path]) -> None:
    trace = merged(files)
    crash = next(position for position, step in enumerate(view_of(trace).steps) if step.downs)
    for at in (crash - 1, crash, len(trace.records) - 1):
        assert handle_request(trace, WhatIfRequest((Branch(at, ("go 20",)),))).problem == ""


def test_commands_and_player_name_a_member_whose_file_is_missing(files: list[Path]) -> None:
    omission = "the trace lacks the start of n3; record it with --trace, and add its file"
    names = [str(file) for file in files[:2]]
    assert CliRunner().invoke(commands.trace, ["show", *names]).stderr == f"warning: {omission}\n"
    verified = CliRunner().invoke(commands.trace, ["verify", "--json", *names])
    assert json.loads(verified.stdout)["missing_beginnings"] == ["n3"]
    assert verified.exit_code == 2
    assert "\nincomplete: steps of n3 " in CliRunner().invoke(commands.trace, ["verify", *names]).stdout
    assert render_phrase(dict(view_of(merged(files[:2])).facts)["incomplete"]) == omission
