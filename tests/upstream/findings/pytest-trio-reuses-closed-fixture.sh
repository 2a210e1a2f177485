#!/usr/bin/env bash
# Software: pytest-trio 0.8.0, Hypothesis 6.177.1
# Expected: An async fixture that opens a file, connection or server provides a new one for each Hypothesis example. The
#   pytest-trio manual states that fixtures are set up and torn down for each example. Hypothesis's fixture health
#   check, which concerns plain pytest fixtures, must be disabled.
# Observed: The first example receives an open file, and each later example receives the closed file of the previous
#   one. New files are opened, but a fixture that was ready once is considered ready forever, so the test does not wait
#   for them.
# Impact: The test fails with "I/O operation on closed file", and Hypothesis blames a valid example.
# Workaround: Open resources inside the property with `async with ...`, and use fixtures only in tests without @given.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pytest==9.2.0 pytest-trio==0.8.0 trio==0.35.0 hypothesis==6.177.1 ||
  cannot_run "failed to install packages from PyPI"
cat >test_notes.py <<'PYTHON'
import pytest
import trio
from hypothesis import HealthCheck, given, settings, strategies


@pytest.fixture
async def notes(tmp_path):
    async with await trio.open_file(tmp_path / "notes", "a") as file:
        yield file


@pytest.mark.trio
@pytest.mark.parametrize("number", range(4))
async def test_plain(notes, number):
    print("notes are", "closed" if notes.closed else "open")


@pytest.mark.trio
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], database=None, max_examples=4)
@given(number=strategies.integers())
async def test_property(notes, number):
    print("notes are", "closed" if notes.closed else "open")
PYTHON
files() { env/bin/pytest -s "test_notes.py::$1" | grep -Eo 'notes are (open|closed)' | cut -d ' ' -f 3 | xargs; }
plain=$(files test_plain); property=$(files test_property)
echo "pytest-trio 0.8.0, state of the fixture's file: in 4 plain tests: $plain; in 4 Hypothesis 6.177.1 examples: $property"
[[ "$plain; $property" == "open open open open; open closed closed closed" ]] || { echo "behavior changed"; exit 1; }
echo "reproduced: each example receives the closed file of the previous example"
