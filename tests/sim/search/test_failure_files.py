"""Each failed test has a page and a trace of its own, and only while it fails."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tercet.sim.search.budget import Shard
from tercet.sim.search.failure_files import FailureFiles

from tests.support.user_pytest import run_pytest

FAILS_WITHOUT_FIX = """
import tercet

@tercet.simulate(members=0)
async def test_same(world):
    assert {is_fixed}, "from {name}"
"""


def test_similar_tests_have_distinct_short_names_in_any_case() -> None:
    parameters = ["-5", "5", "a", "A", "é", "ü", "\udcff", "a/b", "a::b", "x" * 300 + "1", "x" * 300 + "2"]
    ids = [f"test_a.py::test_b[{parameter}]" for parameter in parameters]
    ids += ["test_a.py::test_b", "other/test_a.py::test_b", "test_a.py::TestC::test_b", "test_a.py::test_B"]
    shards = (Shard(), Shard(1, 2), Shard(2, 2))
    files = [FailureFiles.of_test(Path(), test_id, shard) for test_id in ids for shard in shards]
    names = {str(path).lower() for test in files for path in (test.page, test.trace)}
    assert len(names) == 2 * len(files)
    assert all(re.fullmatch(r"test-b-[a-z0-9.-]{1,100}", name) for name in names)


@pytest.mark.costly
def test_each_link_shows_its_own_failure_until_the_test_passes(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / f"test_{name}.py").write_text(FAILS_WITHOUT_FIX.format(name=name, is_fixed=False))
    output = run_pytest(tmp_path, "--tercet-replay", "0")
    names = dict.fromkeys(re.findall(r"webbrowser file:\S+/(\S+)", output))
    first, second = (tmp_path / ".pytest_cache/d/tercet" / name for name in names)
    assert "from a" in first.read_text() and "from b" in second.read_text()

    (tmp_path / "test_a.py").write_text(FAILS_WITHOUT_FIX.format(name="a", is_fixed=True))
    assert "1 passed" in run_pytest(tmp_path, "test_a.py", "--tercet-replay", "0")
    assert not first.exists() and second.exists()
