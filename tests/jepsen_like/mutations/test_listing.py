"""Tests of ``--mutation '?'``, which lists the planted bugs."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner

from tercet.jepsen_like import explore_command
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.mutations import MUTATIONS

from tests.tools.zoo.commands import zoo

COMMANDS = {
    "campaign run": campaign.commands["run"],
    "zoo": zoo,
    "explore": explore_command.explore,
}


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
def test_question_mark_lists_every_planted_bug_with_its_description(command: click.Command) -> None:
    result = CliRunner().invoke(command, ["--mutation", "?"])
    assert result.exit_code == 0, result.output
    in_core, _, elsewhere = "".join(result.stdout.split()).partition("Bugsintherest")
    for mutation in MUTATIONS.values():
        section = in_core if mutation.world == "both" else elsewhere
        assert mutation.name + "".join(mutation.description.split()) in section


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
def test_help_says_how_to_list_the_planted_bugs(command: click.Command) -> None:
    help_text = " ".join(CliRunner().invoke(command, ["--help"]).stdout.split())
    option_help = help_text.partition("--mutation NAME")[2].partition(" --")[0]
    assert "'?' lists them" in option_help
