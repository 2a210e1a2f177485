"""Check that every phrase of the player has a Chinese translation."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tercet.core.raft import RULES
from tercet.core.trace import Header, Trace
from tercet.reports.ablations import WITHOUT
from tercet.reports.i18n import catalog, extract_numbers, render_phrase
from tercet.reports.trace.view import View, view_of
from tercet.sim.model.transcript import Transcript

from tests.support.reports.phrases import untranslated, view_templates

ROOT = Path(__file__).parents[2]
TRANSCRIPTS = sorted((ROOT / "tests/core/transcripts").glob("raft_*.txt"))


def transcript_view(file: Path) -> View:
    """Run a transcript and return the player's view of it."""
    transcript = Transcript()
    for block in file.read_text().strip().split("\n\n"):
        head = block.split("\n----")[0].split("\n")
        transcript.run([line for line in head if line and not line.startswith("#")])
    return view_of(Trace(Header(world="transcript"), tuple(transcript.env.records), False))


@pytest.mark.costly
def test_transcript_phrases_are_translated() -> None:
    found = {template for file in TRANSCRIPTS for template in view_templates(transcript_view(file))}
    assert len(found) > 100
    assert untranslated(found) == set()


def test_rejection_reasons_and_rule_names_are_translated() -> None:
    assert untranslated({rule.sentence for rule in RULES.values()} | set(WITHOUT)) == set()


def test_script_strings_are_translated() -> None:
    text = "".join(script.read_text() for script in (ROOT / "reports/player/static").glob("*.js"))
    literals = re.findall(r'\btranslate\(\[?\s*"([^"]+)"', text)
    choices = re.findall(r'\["((?:it|its|a|this|all) [^"]+)"', text)
    assert len(literals) > 20 < len(choices) + 15
    labels = re.findall(r'data-text="([^"]+)"', (ROOT / "reports/player/static/page.html").read_text())
    assert untranslated({*literals, *choices, *labels}) == set()


def test_translations_preserve_placeholders() -> None:
    for english, chinese in catalog("zh").items():
        assert sorted(re.findall(r"\{\d\}", english)) == sorted(re.findall(r"\{\d\}", chinese)), english


@pytest.mark.parametrize(("language", "words"), [("en", "follows {0}"), ("zh", "跟随 {0}")])
def test_arguments_are_not_expanded_as_templates(language: str, words: str) -> None:
    assert render_phrase(("follows {0}", "{1} {0}"), language) == words.replace("{0}", "{1} {0}")


def test_numbers_become_placeholders() -> None:
    assert extract_numbers("candidate 3 in term 2") == ("candidate {0} in term {1}", "3", "2")
    assert render_phrase(extract_numbers("candidate 3 in term 2")) == "candidate 3 in term 2"
