#!/usr/bin/env bash
# Software: Hypothesis 6.177.1, pytest-timeout 2.4.0, pytest 9.2.0
# Expected: `pytest --timeout=2` stops every test that runs longer than 2 s and reports a timeout.
# Observed: A Hypothesis test keeps running. The timeout raises an exception in the test once. Hypothesis treats it as a
#   property failure and reruns the example to confirm it, this time with no timeout.
# Impact: If the example blocks forever, so does the test run. If it is only slow, it passes the second time, and the
#   report blames "unreliable results" on a correct example.
# Workaround: Use --timeout-method=thread, which ends the whole run, or put a timeout around the slow code inside the
#   property.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pytest==9.2.0 pytest-timeout==2.4.0 hypothesis==6.177.1 ||
  cannot_run "failed to install packages from PyPI"
cat >test_slow.py <<'PYTHON'
import time
from hypothesis import given, settings, strategies


def work(done):
    time.sleep(8)
    with open(done, "a") as file:
        file.write("x")


def test_plain():
    work("plain")


@settings(deadline=None, database=None)
@given(strategies.just("property"))
def test_property(done):
    work(done)
PYTHON
touch plain property
report() { timeout 100 env/bin/pytest -q --timeout=2 "test_slow.py::$1" | grep -Eom 1 'Timeout|unreliable results' || true; }
seen="$(report test_plain), $(wc -c <plain); $(report test_property), $(wc -c <property)"
echo "pytest-timeout 2.4.0, 8 s of work with a 2 s timeout; reported failure and number of completed runs" \
  "(plain test; Hypothesis 6.177.1 test): $seen"
[[ "$seen" == "Timeout, 0; unreliable results, "[1-9] ]] || { echo "behavior changed"; exit 1; }
echo "reproduced: the timeout does not stop a Hypothesis test"
