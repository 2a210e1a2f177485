"""Run the console blocks of each example page and wait for the output that they show.

A command that ends in ``&`` runs in the background and is killed at the end of its block.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.docs.console_blocks import run_console_block
from tests.support.docs.shell import run_page
from tests.support.e2e.processes import Cluster
from tests.support.paths import ROOT
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

EXAMPLES = ROOT / "examples"
PAGES = sorted(path for path in EXAMPLES.glob("*.md") if path.name != "README.md")
BOOKING = EXAMPLES / "booking.md"
#: Each starts its own cluster, and its commands share one shell.
GUIDES = [BOOKING, *(EXAMPLES / f"{name}.md" for name in ("monitor", "flags", "chat", "fleet"))]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("examples")) as running:
        yield running


def test_every_example_has_a_page_a_test_and_an_index_entry() -> None:
    programs = {path.stem for path in EXAMPLES.glob("*.py") if not path.stem.startswith("test_")}
    programs.remove("chat_client")  # a part of the chat
    assert {page.stem for page in PAGES} == programs
    assert {path.stem.removeprefix("test_") for path in EXAMPLES.glob("test_*.py")} == programs
    table = (EXAMPLES / "README.md").read_text()
    assert [name for name in programs if f"`{name}.py`" not in table or f"({name}.md)" not in table] == []


def test_examples_import_only_the_public_api() -> None:
    internal = re.compile(r"\btercet(?:\.| import )(?:core|jepsen_like|net|reports|sim)\b")
    assert [
        path.name for path in (*EXAMPLES.rglob("*.py"), *PAGES) if internal.search(path.read_text())
    ] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda path: path.stem)
def test_every_test_cited_by_a_page_exists(page: Path) -> None:
    cited = re.findall(r"`(test_\w+)`", page.read_text())
    assert cited
    tests = (EXAMPLES / f"test_{page.stem}.py").read_text()
    assert [name for name in cited if f"def {name}(" not in tests] == []


@pytest.mark.needs("etcdctl")
@pytest.mark.parametrize("page", [page for page in PAGES if page not in GUIDES], ids=lambda path: path.stem)
def test_page_commands_produce_the_shown_output(page: Path, cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(EXAMPLES)
    blocks = re.findall(r"```console\n(.*?)```", page.read_text(), re.DOTALL)
    assert blocks
    for block in blocks:
        run_console_block(block.splitlines(), cluster, tmp_path)


@pytest.mark.needs("curl")
@pytest.mark.parametrize("guide", GUIDES, ids=lambda path: path.stem)
def test_guide_takes_real_processes_from_their_start_to_a_restore(guide: Path, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(EXAMPLES)
    run_page(guide.read_text(), tmp_path)


def test_monitor_has_fewer_than_120_lines() -> None:
    assert len((EXAMPLES / "monitor.py").read_text().splitlines()) < 120


WITHOUT_SHRINKING = """
from hypothesis import Phase, settings

settings.register_profile("search", phases=[Phase.generate], derandomize=True, database=None)
settings.load_profile("search")
"""


@pytest.mark.nightly
@pytest.mark.parametrize("faults", ["slow-sender", "all"])
def test_default_search_finds_a_probe_that_writes_without_held(faults: str, tmp_path: Path) -> None:
    def copy(name: str, old: str, new: str) -> None:
        source = (EXAMPLES / name).read_text()
        assert source.count(old) == 1
        (tmp_path / name).write_text(source.replace(old, new))

    copy("monitor.py", "status, held=held", "status, held=tercet.UNFENCED")
    copy("test_monitor.py", "seeds=2", f"faults={faults!r}")
    (tmp_path / "conftest.py").write_text(WITHOUT_SHRINKING)
    report = run_pytest(tmp_path, "-k", "in_order")
    assert "AssertionError: an outdated status" in report, report

    shutil.copy(EXAMPLES / "monitor.py", tmp_path)
    plan = re.findall(r"--tercet-replay '(.*?)'", report)[-1]
    assert "1 passed" in run_pytest(tmp_path, "-k", "in_order", "--tercet-replay", plan)


def copy_fleet(directory: Path, *, is_fenced: bool) -> None:
    """Copy the control plane, with a full search in place of its few seeds."""
    shutil.copytree(EXAMPLES / "devices", directory / "devices", dirs_exist_ok=True)
    source = (EXAMPLES / "fleet.py").read_text()
    tests = (EXAMPLES / "test_fleet.py").read_text()
    assert source.count("hello.generation, held=held") == tests.count(", seeds=3") == 1
    if not is_fenced:
        source = source.replace("hello.generation, held=held", "hello.generation, held=tercet.UNFENCED")
    (directory / "fleet.py").write_text(source)
    (directory / "test_fleet.py").write_text(tests.replace(", seeds=3", ""))
    (directory / "conftest.py").write_text(WITHOUT_SHRINKING)


def test_late_write_of_a_former_session_harms_the_fleet_only_without_held(tmp_path: Path) -> None:
    arguments = ("-k", "converges", "--tercet-replay", "0,slow-sender@0+9000:east=9000~send16:east/n1")
    copy_fleet(tmp_path, is_fenced=False)
    report = run_pytest(tmp_path, *arguments)
    assert "AssertionError: a former session" in report, report
    copy_fleet(tmp_path, is_fenced=True)
    assert "1 passed" in run_pytest(tmp_path, *arguments)


@pytest.mark.nightly
@pytest.mark.parametrize("is_fenced", [False, True])
def test_default_search_fails_the_fleet_only_without_held(is_fenced: bool, tmp_path: Path) -> None:
    copy_fleet(tmp_path, is_fenced=is_fenced)
    report = run_pytest(tmp_path, "-k", "converges")
    assert ("1 passed" if is_fenced else "AssertionError: a former session") in report, report


def test_flags_have_fewer_than_150_lines() -> None:
    assert len((EXAMPLES / "flags.py").read_text().splitlines()) < 150


def test_simulated_test_of_the_flags_fails_without_the_age_limit(tmp_path: Path) -> None:
    source = (EXAMPLES / "flags.py").read_text()
    assert source.count("max_age=MAX_AGE") == 1
    (tmp_path / "flags.py").write_text(source.replace("max_age=MAX_AGE", 'max_age=float("inf")'))
    shutil.copy(EXAMPLES / "test_flags.py", tmp_path)
    (tmp_path / "conftest.py").write_text(WITHOUT_SHRINKING)
    report = run_pytest(tmp_path, "-k", "cut_off")
    assert "AssertionError: an outdated flag" in report, report


def test_simulated_test_of_the_chat_fails_without_held(tmp_path: Path) -> None:
    source = (EXAMPLES / "chat.py").read_text()
    assert source.count("line, held=held") == 1
    (tmp_path / "chat.py").write_text(source.replace("line, held=held", "line, held=tercet.UNFENCED"))
    for name in ("chat_client.py", "test_chat.py"):
        shutil.copy(EXAMPLES / name, tmp_path)
    report = run_pytest(tmp_path, "-k", "former_room", "--tercet-replay", "0")
    assert "AssertionError: an overwritten line" in report, report


def test_booking_guide_quotes_the_code_of_the_example() -> None:
    code = " ".join(
        ((EXAMPLES / "booking.py").read_text() + (EXAMPLES / "hall/release2.py").read_text()).split()
    )
    quoted = re.findall(r"```python\n(.*?)```", BOOKING.read_text(), re.DOTALL)
    assert quoted and [block for block in quoted if " ".join(block.split()) not in code] == []
