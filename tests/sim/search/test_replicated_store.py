"""One simulated test finds a missing fsync and a primary without fencing, in a store on asyncio."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.docs.tutorials import SETTINGS, write_files
from tests.support.reports.browser import Browser, needs_browser
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

PROGRAMS = Path(__file__).with_name("replicated_store.md").read_text()
DEFAULT_EXAMPLES = 100


def run_step(directory: Path, patches: int, examples: int) -> str:
    write_files(PROGRAMS, directory, patches)
    (directory / "conftest.py").write_text(SETTINGS.format(examples))
    return run_pytest(directory)


@pytest.fixture(scope="module")
def without_fsync(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    directory = tmp_path_factory.mktemp("store")
    return directory, run_step(directory, 0, 500)


def test_missing_fsync_is_found_explained_and_replayed(without_fsync: tuple[Path, str]) -> None:
    directory, output = without_fsync
    assert "Violated property: linearizability" in output, output
    assert "Fails with 1 injected fault:" in output
    assert re.search(r"fault: power-cut a.*\n.*a +loses .*/wal.*: not synced", output)
    plan = re.findall(r"--tercet-replay '([^']+)'", output)[0]
    replayed = run_pytest(directory, "--tercet-replay", plan)
    timelines = [
        text.partition("The story of")[2].partition("To reproduce")[0] for text in (output, replayed)
    ]
    assert timelines[0] == timelines[1] != ""


@needs_browser
def test_failure_page_has_a_lane_per_host_and_fits_the_screen(
    without_fsync: tuple[Path, str], tmp_path: Path
) -> None:
    with Browser(tmp_path) as browser:
        browser.open(re.findall(r"webbrowser (file:\S+)", without_fsync[1])[0])
        lanes = "[...document.querySelector('.chart').querySelectorAll('.host')]"
        assert browser.evaluate(f"{lanes}.map(lane => lane.firstChild.textContent)") == ["c1", "c2", "a"]
        assert browser.evaluate(f"{lanes}[2].querySelectorAll('.down, .lost').length") >= 2
        assert browser.evaluate("document.querySelectorAll('.host .call.wrong').length") >= 2
        assert browser.evaluate("performance.getEntriesByType('resource').length") == 0
        for width in (390, 1440):
            browser.emulate(width, 900)
            assert browser.evaluate("document.documentElement.scrollWidth") <= width


@pytest.mark.nightly
def test_primary_without_fencing_is_found(tmp_path: Path) -> None:
    output = run_step(tmp_path, 2, 500)
    assert "Violated property: linearizability" in output, output
    assert re.search("Fails with [12] injected fault", output)


@pytest.mark.nightly
@pytest.mark.parametrize(("patches", "examples"), [(3, 3), (1, DEFAULT_EXAMPLES), (3, DEFAULT_EXAMPLES)])
def test_fixed_store_passes(patches: int, examples: int, tmp_path: Path) -> None:
    output = run_step(tmp_path, patches, examples)
    assert "1 passed" in output, output
