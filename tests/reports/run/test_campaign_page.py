"""The summary page of a campaign, the report of a valid seed, and the commands in a copied directory."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from tercet.jepsen_like.campaign.journal import load_campaign, open_journal
from tercet.jepsen_like.campaign.plan import RunResult
from tercet.jepsen_like.campaign.store import save_plan
from tercet.jepsen_like.campaign_command import campaign
from tercet.reports.run.report import write_report
from tercet.sim.faults.kind import Fault

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.run.small_campaign import MARKUP, write_campaign

FITS = "document.documentElement.scrollWidth <= innerWidth"
SMALLEST_TEXT = (
    "Math.min(...[...document.querySelectorAll('text')].map((t) => t.getBoundingClientRect().height))"
)


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_campaign(tmp_path_factory.mktemp("campaign"))


@pytest.fixture
def folder(original: Path, tmp_path: Path) -> Path:
    """Return a copy of the campaign, under a name that a shell and a URL must escape."""
    return shutil.copytree(original, tmp_path / "it's a $(copy) #1 é%")


def invoke(*arguments: object) -> Result:
    return CliRunner().invoke(campaign, list(map(str, arguments)), obj=write_report, catch_exceptions=False)


def run_first_command(page: Browser) -> Result:
    text = page.evaluate("document.querySelector('.folder').parentNode.innerText")
    return invoke(*shlex.split(text.removeprefix("tercet campaign")))


@needs_browser
def test_pages_of_a_copy_link_to_each_run_and_have_working_commands(folder: Path, tmp_path: Path) -> None:
    links = "[...document.querySelectorAll('.runs a')]"
    with Browser(tmp_path / "profile", 390, 844) as page:
        page.open((folder / "campaign.html").as_uri())
        assert page.evaluate("document.title") == "Campaign of seeds 1..3: invalid"
        text = page.evaluate("document.body.innerText")
        assert MARKUP in text and "missing seeds: 3" in text
        assert page.evaluate(f"{links}.map((link) => link.innerText)") == ["seed\xa02"]
        assert run_first_command(page).exit_code == 0

        page.open("about:blank")
        page.open((folder / "campaign.html").as_uri())
        page.evaluate("document.querySelectorAll('details').forEach((section) => { section.open = true; })")
        assert page.evaluate(FITS)
        page.open(page.evaluate(f"{links}[1].href"))
        assert page.evaluate("document.title") == "No anomalies found"
        page.evaluate("document.querySelectorAll('details').forEach((section) => { section.open = true; })")
        assert page.evaluate(FITS)
        assert page.evaluate(SMALLEST_TEXT) >= 12
        assert "digest matches the original run" in run_first_command(page).stdout
        assert page.evaluate("problems") == []


@pytest.mark.costly
def test_text_file_of_a_copy_replays_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder / "seed-2")
    command = Path("replay.txt").read_text().splitlines()[-1]
    assert command == "tercet campaign replay ."
    assert "digest matches the original run" in invoke(*command.split()[2:]).stdout


@pytest.mark.costly
def test_campaign_writes_its_page_and_a_new_start_deletes_it(tmp_path: Path) -> None:
    options = "--seeds 1..1 --nodes 1 --seconds 0.2 --faults none --workload register --jobs 1"
    result = invoke("run", *options.split(), "--folder", tmp_path)
    page = tmp_path / "campaign.html"
    assert str(page) in result.stderr and "1 run: 1 valid" in page.read_text()
    with open_journal(tmp_path, load_campaign(tmp_path).settings, range(1, 3)):
        assert not page.exists()
    invoke("report", tmp_path)
    assert "missing seeds: 2" in page.read_text()


@needs_browser
@pytest.mark.costly
@pytest.mark.parametrize(("option", "check", "title"), [
    ("--fail-fast", "assert False", "Campaign of seed 1: invalid"),
    ("--minutes 0", "pass", "Campaign of seed 1: valid"),
])  # fmt: skip
def test_page_of_a_stopped_campaign_matches_the_terminal_summary(
    tmp_path: Path, option: str, check: str, title: str
) -> None:
    workload = tmp_path / "workload.py"
    workload.write_text(f"async def client(db, rng): await db.put('k', 'v')\nasync def check(db): {check}\n")
    options = f"--seeds 1..9 --nodes 1 --seconds 0.2 --faults none --jobs 1 --shrink 0 {option}"
    result = invoke("run", *options.split(), "--workload", workload, "--folder", tmp_path / "runs")
    with Browser(tmp_path / "profile", 390, 844) as page:
        page.open((tmp_path / "runs/campaign.html").as_uri())
        assert page.evaluate("document.title") == title
        heading = page.evaluate("[...document.querySelectorAll('header p')].map((line) => line.innerText)")
        text = page.evaluate("document.body.innerText")
    assert set(heading) <= set(result.output.replace(f"{tmp_path}/runs/", "").splitlines())
    assert f"not counted, because {option.split()[0]} stopped the campaign: seeds 2..9" in heading
    assert "missing" not in text and "fewest" not in text
    # A job of a split campaign that has run out of time must not let the merged campaign pass.
    assert invoke("report", tmp_path / "runs").exit_code == (result.exit_code or 2)


def test_simplest_run_is_the_smallest_in_the_table(original: Path, tmp_path: Path) -> None:
    failed = load_campaign(original).outcomes[1]
    unfired = (Fault(0, "kill", 10, ("n1",)),) * 3
    with open_journal(tmp_path, {}, range(1, 4)) as journal:
        journal.add(replace(failed, seed=1, operations=900, faults_fired={"proxy": 40}))
        journal.add(
            with_plan(replace(failed, seed=2, operations=7, faults_fired={"kill": 1}), schedule=unfired)
        )
    save_plan(tmp_path / "uncounted/seed-3", failed.plan)
    page = write_report(tmp_path).read_text()
    assert "2 runs. The one with the fewest faults has seed&nbsp;2." in page
    assert "its plan is in uncounted/seed-3" in page


def with_plan(outcome: RunResult, **changes: object) -> RunResult:
    return replace(outcome, plan=replace(outcome.plan, **changes))


@pytest.mark.costly
def test_seed_that_cannot_be_repeated_gets_no_report(original: Path, tmp_path: Path) -> None:
    valid = load_campaign(original).outcomes[0]
    with open_journal(tmp_path, {}, range(1, 5)) as journal:
        journal.add(replace(valid, digest="another"))
        journal.add(with_plan(replace(valid, seed=2), against="etcd"))
        journal.add(with_plan(replace(valid, seed=3), workloads=("untrusted.py",)))
    reasons = ("was valid with another", "real processes", "--trust untrusted.py", "finished seeds are 1..3")
    for seed, reason in enumerate(reasons, 1):
        result = invoke("report", tmp_path, "--seed", seed)
        assert result.exit_code == 2 and reason in result.stderr
    assert not list(tmp_path.glob("seed-*"))
