"""The zoo without hints measures the default campaign."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.jepsen_like import campaign_command
from tercet.jepsen_like.campaign.plan import Plan, RunResult

from tests.tools.default_campaign import default_plans
from tests.tools.zoo.campaign_search import Search, search_campaign, summarize


@pytest.mark.costly
def test_plans_are_those_of_the_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planned: list[Plan] = []

    def record(plans: Iterable[Plan], **_: object) -> Iterator[RunResult]:
        planned.extend(plans)
        yield from ()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(campaign_command, "run_campaign", record)
    CliRunner().invoke(campaign_command.run, ["--seeds", "5..44", "--mutation", "ack-before-fsync"])
    assert planned == list(default_plans(range(5, 45), "ack-before-fsync"))


@pytest.mark.costly
def test_search_ends_at_the_first_failure() -> None:
    search = search_campaign(("ack-before-fsync", 1), cpu_seconds=300)
    assert search.violation and not search.violation.startswith("harness")
    assert search.runs < 10


@pytest.mark.nightly
def test_search_ends_with_the_run_that_exceeds_the_limit() -> None:
    search = search_campaign(("", 1), cpu_seconds=0.001)
    assert search.runs == 1
    assert search.cpu_seconds > 0


def test_median_counts_a_miss_as_slower_than_any_find() -> None:
    found = [Search("a", 1, 1, seconds, "violation") for seconds in (2.0, 63.0)]
    missed = Search("b", 1, 20, 61.0, "")
    assert summarize([*found, missed]) == "found 2 of 3; median 63.0 CPU s"
    assert summarize([missed]) == "found 0 of 1; median above the limit"
