"""Run the examples of the pages on simulated tests as a user would, and check the output that they show."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from tercet.sim.search.progress_line import Outlook, ProgressLine, ProgressOutput

from tests.support.paths import ROOT
from tests.support.plugins.tiers import nightly
from tests.support.user_pytest import apply_diff, assert_report_includes, run_pytest

PAGES = ("testing.md", "search.md", "failure-reports.md", "concepts/simulation.md")
GUIDE = "".join((ROOT / "docs" / name).read_text() for name in PAGES)

# The programs of which the guide shows only the output or the rules. Outputs include line numbers.
INDEX = '''\
import json
import os
from pathlib import Path


def register(name):
    """Add a name to the index, which several processes share."""
    path = Path("index.json")
    index = json.loads(path.read_text())
    index[name] = True
    temporary = Path(f"index.{name}.tmp")
    temporary.write_text(json.dumps(index))
    os.replace(temporary, path)
'''

TEST_INDEX = """\
import json
from pathlib import Path

import tercet
from index import register


@tercet.simulate(faults="none", seeds=50)
async def test_no_name_is_lost(world):
    app = world.host("app")
    await app.run(lambda: Path("index.json").write_text("{}"))
    for process in [app.start(register, "ada"), app.start(register, "grace")]:
        await process.wait()
    assert len(await app.run(lambda: json.loads(Path("index.json").read_text()))) == 2
"""

TEST_STORE = """\
import os
import socket
from pathlib import Path

import tercet


def sync(path):
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def save(saved):
    assert not saved or Path("state").read_text() == "value"
    Path("state.new").write_text("value")
    sync("state.new")
    os.rename("state.new", "state")
    sync(".")
    saved.append(True)
    with socket.socket(type=socket.SOCK_DGRAM) as monitor:
        monitor.sendto(b"saved", ("10.0.0.3", 80))


@tercet.simulate(clients=1, seeds=50)
async def test_save(world):
    world.host("monitor")
    await world.clients[0].run(save, [])
    await world.wait_until_healed()
"""

TEST_BANK = """\
# test_bank.py
import tercet


async def open_account():
    async with tercet.connect() as db:
        if await db.get("owner") is None:
            await db.put("owner", "Ada")
            await db.put("balance", "100")


@tercet.simulate(members=3, faults="kill")
async def test_account_has_a_balance(world):
    await world.host("app").run(open_account)
    await world.wait_until_healed()
    async with tercet.connect() as db:
        assert await db.get("balance") == "100"
"""

TEST_GREETING = """\
import logging
import os
from pathlib import Path

import pytest

import tercet


def greet():
    logging.warning("hello, %s", Path(os.environ["NAME_FILE"]).read_text())


@pytest.fixture
def name_file(tmp_path, monkeypatch):
    (tmp_path / "name").write_text("Ada")
    monkeypatch.setenv("NAME_FILE", str(tmp_path / "name"))


@tercet.simulate(faults="none", seeds=3)
async def test_greets_once(world, name_file, caplog):
    await world.host("web").run(greet)
    assert caplog.messages == ["hello, Ada"]
"""


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)


def block(language: str, text: str) -> str:
    """Return the only block of the guide in this language that contains ``text``."""
    (match,) = (candidate for candidate in blocks(language) if text in candidate)
    return match


def test_each_output_of_the_guide_has_a_test_here() -> None:
    tested = ("test_starts", "[searching", "test_save", "To reproduce", "index.py", "0,kill@")
    assert blocks("text") == [block("text", text) for text in tested]
    assert blocks("console") == []


@pytest.mark.costly
def test_first_example_fails_as_shown(tmp_path: Path) -> None:
    (tmp_path / "test_starts.py").write_text(block("python", "# test_starts.py"))
    assert_report_includes(run_pytest(tmp_path), block("text", "test_starts"))


@pytest.mark.nightly
def test_fix_of_the_first_example_passes_only_with_its_fsync(tmp_path: Path) -> None:
    fixed = apply_diff(block("python", "# test_starts.py"), block("diff", "fsync"))
    (tmp_path / "test_starts.py").write_text(fixed)
    (tmp_path / "test_unsynced.py").write_text(fixed.replace("os.fsync(file.fileno())", ""))
    output = run_pytest(tmp_path)
    assert "1 failed, 1 passed" in output, output
    assert "FAILED test_unsynced.py" in output
    assert "It needs a power cut" in output


@pytest.mark.nightly
def test_bank_fails_with_the_shown_plan_and_generated_names_pass(tmp_path: Path) -> None:
    (tmp_path / "test_bank.py").write_text(TEST_BANK)
    (tmp_path / "test_names.py").write_text(block("python", "# test_names.py"))
    output = run_pytest(tmp_path)
    assert "1 failed, 1 passed" in output, output
    assert "Fails with 1 injected fault:" in output
    assert "kill app, right after app sends to n1 in open_account at test_bank.py:8, at Put owner" in output
    assert block("text", "0,kill@").strip() in output
    assert "test_any_name_is_stored: 9 runs" in output


def test_progress_is_printed_as_shown(capfd: pytest.CaptureFixture[str]) -> None:
    runs = 0
    progress = ProgressLine(ProgressOutput(2, can_redraw=True), "test", clock=lambda: runs / 2)
    progress.enter_phase("searching")
    progress.outlook = lambda: Outlook(140 - runs, main_faults_made=min(runs - 5, 18), main_faults=18)
    while runs < 24:
        runs += 1
        progress.add_run()
    output = capfd.readouterr().err
    assert [line for line in block("text", "[searching").splitlines() if line not in output] == []


@pytest.mark.costly
def test_quick_check_makes_one_run_and_stops_at_a_breakpoint(tmp_path: Path) -> None:
    example = block("python", "# test_ping.py").replace("time.sleep(1)", "time.sleep(1); breakpoint()")
    (tmp_path / "test_ping.py").write_text(example)
    command = [sys.executable, "-m", *shlex.split(block("sh", "--tercet-replay 0"))]
    keys = "p socket.gethostname()\ncontinue\n"
    environment = os.environ | {"PYTEST_ADDOPTS": "", "PYTHONBREAKPOINT": ""}
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, input=keys, text=True)
    assert "(Pdb) 'client'" in output
    assert "test_ping_retries: 1 run; faults that fired: none" in output


@pytest.mark.costly
def test_rollout_and_the_run_with_tls_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    example = block("python", "# test_rollout.py") + block("python", "test_tls")
    (tmp_path / "test_rollout.py").write_text(example)
    output = run_pytest(tmp_path)
    assert "2 passed" in output, output
    assert "test_tls: 1 run;" in output


@pytest.mark.costly
def test_race_is_found_and_its_commands_and_its_fix_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    example = block("python", "# test_jobs.py")
    (tmp_path / "test_jobs.py").write_text(example)
    (tmp_path / "test_of_trio.py").write_text("async def test_beside_it(nursery):\n    pass\n")
    # A warning of a dependency must not replace the report.
    output = run_pytest(tmp_path, "-W", "error")
    assert "1 failed, 1 passed" in output
    assert "StateLeaked" not in output
    shown = block("text", "To reproduce").replace("file:///project", tmp_path.resolve().as_uri())
    assert shown in output

    replay, play, browse = (shlex.split(line)[1:] for line in shown.splitlines()[1:])
    assert "1 failed" in run_pytest(tmp_path, *replay[1:])
    command = [sys.executable, "-m", *play, "--no-browser"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as player:
        try:
            assert player.stdout is not None
            with urlopen(player.stdout.readline().split()[0]) as response:
                assert b"failed with AssertionError" in response.read()
        finally:
            player.terminate()
    with urlopen(browse[-1]) as response:
        assert b"test_no_job_runs_twice" in response.read()

    (tmp_path / "test_jobs.py").write_text(apply_diff(example, block("diff", "Conflict")))
    assert "1 passed" in run_pytest(tmp_path, *replay[1:4])


@pytest.mark.costly
def test_injected_fault_and_written_replay_argument_fire(tmp_path: Path) -> None:
    (tmp_path / "test_failover.py").write_text(block("python", "# test_failover.py"))
    output = run_pytest(tmp_path, *shlex.split(block("sh", "test_failover.py"))[1:])
    assert "1 passed" in output
    assert "faults that fired: pause, power-cut" in output


@pytest.mark.costly
@pytest.mark.parametrize("options", ["--tercet-replay=0", nightly("")], ids=["one run", "search"])
def test_progress_example_passes_and_fails_if_the_tasks_stay(options: str, tmp_path: Path) -> None:
    example = block("python", "# test_progress.py")
    (tmp_path / "test_progress.py").write_text(example)
    assert "1 passed" in run_pytest(tmp_path, *options.split())
    (tmp_path / "test_progress.py").write_text(
        example.replace("tick, db, ticks)", "tick, db, ticks, ttl=60)")
    )
    assert "TooSlowError" in run_pytest(tmp_path, "--tercet-replay=0")


@pytest.mark.costly
def test_each_run_gets_new_fixtures(tmp_path: Path) -> None:
    (tmp_path / "test_greeting.py").write_text(TEST_GREETING)
    assert "1 passed" in run_pytest(tmp_path, "-p", "_hypothesis_pytestplugin")


@pytest.mark.costly
def test_sometimes_assertion_passes_only_with_faults(tmp_path: Path) -> None:
    example = block("python", "# test_ping.py")
    (tmp_path / "test_ping.py").write_text(example)
    (tmp_path / "test_calm.py").write_text(example.replace('faults="kill"', 'faults="none"'))
    output = run_pytest(tmp_path)
    assert "1 failed, 1 passed" in output
    assert re.search(r'test_ping.py::test_ping_retries: .*reached "a retry happened" in', output)
    assert 'NeverReached: "a retry happened" was never reached in' in output


@pytest.mark.costly
def test_lost_update_and_summary_of_a_pass_are_printed_as_shown(tmp_path: Path) -> None:
    (tmp_path / "index.py").write_text(INDEX)
    (tmp_path / "test_index.py").write_text(TEST_INDEX)
    (tmp_path / "test_store.py").write_text(TEST_STORE)
    output = run_pytest(tmp_path)
    assert "1 failed, 1 passed" in output
    assert_report_includes(output, block("text", "index.py"))
    assert block("text", "test_save") in output
