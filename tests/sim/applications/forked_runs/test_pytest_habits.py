"""A test that uses pytest's usual idioms has the same verdict in process and in forked runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import pytest

from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

CONFTEST = '''
import os

import pytest
from tercet.sim.search import earlier_runs

import soft_assertions

if os.environ["MODE"] != "forked":  # the nightly mode also replays each failure in another pytest
    earlier_runs._passes_in_new_interpreter = lambda *_: False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Show fixtures the outcome, and report soft assertions, as plugins such as pytest-check do."""
    report = yield
    setattr(item, f"rep_{report.when}", report)
    if soft_assertions.failures:
        report.outcome = "failed"
        report.longrepr = soft_assertions.failures.pop()
        soft_assertions.failures.clear()
    return report
'''

TESTS = """
import logging, os, socket, threading, time, uuid, warnings
from unittest import mock

import pytest, trio, tercet

import soft_assertions

IS_FORKED = os.environ["MODE"] == "forked"


async def nothing(world):
    pass


def simulate(**options):
    options = {"faults": "none", "seeds": 1} | options
    return tercet.simulate(setup=nothing if IS_FORKED else None, **options)


@pytest.fixture
def errors():
    errors = []
    yield errors
    assert not errors, "the teardown has seen an error"


@pytest.fixture
def mailer():
    mailer = mock.Mock()
    yield mailer
    mailer.send.assert_called_once()


@pytest.fixture
def exclusive_resource():
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        yield
    os.remove("socket")


@pytest.fixture
def helper_thread():
    should_stop = threading.Event()
    thread = threading.Thread(target=should_stop.wait)
    thread.start()
    yield thread
    should_stop.set()
    thread.join()


@pytest.fixture
def outcome_is_known(request):
    yield
    assert request.node.rep_call.passed


@pytest.fixture(scope="module")
def shared_errors():
    errors = []
    yield errors
    assert not errors, "the shared teardown has seen an error"


@pytest.fixture(scope="module")
def shared_cache():
    cache = {}
    yield cache
    cache.clear()


@simulate(seeds=2)
async def test_correct(
    world, errors, mailer, exclusive_resource, helper_thread, outcome_is_known, shared_errors, shared_cache,
    tmp_path, caplog, capsys, monkeypatch, record_property, subtests,
):
    mailer.send()
    assert helper_thread.is_alive()
    shared_cache["key"] = "value"
    await world.host("a").run(logging.warning, "logged")
    assert caplog.messages == ["logged"]
    await world.host("a").run(print, "printed")
    assert capsys.readouterr().out == "printed\\n"
    assert "VARIABLE" not in os.environ
    monkeypatch.setenv("VARIABLE", "set")
    with pytest.warns(UserWarning), subtests.test("passes"):
        warnings.warn("expected")
    record_property("recorded", "by a run")


@simulate(faults="kill", seeds=5)
async def test_teardown_check_after_a_fault(world, errors):
    def program():
        if os.path.exists("half"):
            errors.append("restarted")
            return
        os.mkdir("half")
        os.rmdir("half")

    await world.host("a").run(program)


@simulate()
async def test_failure_and_teardown_check(world, errors):
    errors.append("lost")
    raise KeyError("own error")


@simulate()
async def test_finalizer(world, request):
    request.addfinalizer(lambda: pytest.fail("the finalizer has run"))


@simulate()
async def test_shared_teardown_check(world, shared_errors):
    shared_errors.append("lost")


@simulate()
async def test_subtest(world, subtests):
    with subtests.test("first case"):
        assert 1 == 2


@simulate()
async def test_soft_assertion(world):
    soft_assertions.failures.append("the soft assertion has failed")


@pytest.mark.filterwarnings("error")
@simulate()
async def test_warning_as_error(world):
    warnings.warn("the warning is an error")


@simulate()
async def test_skip(world):
    pytest.skip("not today")


@simulate()
async def test_expected_failure(world, request):
    request.applymarker(pytest.mark.xfail(reason="known"))
    assert False


@pytest.mark.xfail(strict=True)
@simulate()
async def test_unexpected_pass(world):
    pass


@pytest.fixture
def secret(tmp_path):
    secret = uuid.uuid4().hex
    (tmp_path / "settings.py").write_text(f"SECRET = {secret!r}")
    return secret


@pytest.mark.skipif(not IS_FORKED, reason="a command needs forked runs")
@tercet.simulate(faults="none", seeds=2)
async def test_command(world, secret, tmp_path, mailer):
    host = world.host("a", directory=tmp_path)
    assert await host.run("python -c 'import settings; print(settings.SECRET)'") == secret + "\\n"
    mailer.send()
"""


class Verdict(NamedTuple):
    outcome: str  # "passed", "skipped" or "failed"
    text: str


@pytest.fixture(scope="module", params=["in process", nightly("forked")])
def mode(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def verdicts(mode: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Verdict]:
    """Run ``TESTS`` in one mode, and return the verdict of each test by its name."""
    directory = tmp_path_factory.mktemp("habits")
    Path(directory, "conftest.py").write_text(CONFTEST)
    Path(directory, "soft_assertions.py").write_text("failures = []")
    Path(directory, "test_habits.py").write_text(TESTS)
    plugins = ["-p", "tercet.pytest_plugin", "-p", "no:cacheprovider"]
    variables = {"MODE": mode, "PYTHONHASHSEED": "0", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *plugins, "--junitxml=report.xml"]
    subprocess.run(command, cwd=directory, env=os.environ | variables, capture_output=True, timeout=500)

    verdicts = {}
    for case in ElementTree.parse(directory / "report.xml").iter("testcase"):
        tags = {child.tag for child in case}
        outcome = "skipped" if "skipped" in tags else "passed"
        if tags & {"failure", "error"}:
            outcome = "failed"
        verdicts[case.attrib["name"]] = Verdict(outcome, ElementTree.tostring(case, encoding="unicode"))
    return verdicts


@pytest.mark.parametrize(
    ("name", "outcome", "phrases"),
    [
        ("test_correct", "passed", ['name="recorded" value="by a run"']),
        ("test_teardown_check_after_a_fault", "failed", ["has seen an error", "fixture errors", ",kill@"]),
        ("test_failure_and_teardown_check", "failed", ["KeyError: 'own error'", "has seen an error"]),
        ("test_finalizer", "failed", ["the finalizer has run", "--tercet-replay"]),
        ("test_subtest", "failed", ["1 == 2", "first case", "--tercet-replay"]),
        ("test_soft_assertion", "failed", ["the soft assertion has failed", "--tercet-replay"]),
        ("test_warning_as_error", "failed", ["the warning is an error"]),
        ("test_skip", "skipped", ["not today"]),
        ("test_expected_failure", "skipped", ["known"]),
        ("test_unexpected_pass", "failed", ["XPASS(strict)"]),
    ],
)
def test_verdict(verdicts: dict[str, Verdict], name: str, outcome: str, phrases: list[str]) -> None:
    verdict = verdicts[name]
    assert verdict.outcome == outcome, verdict.text
    for phrase in phrases:
        assert phrase in verdict.text


def test_check_of_a_shared_fixture_is_made_or_refused(verdicts: dict[str, Verdict], mode: str) -> None:
    if mode == "forked":
        verdict = verdicts["test_shared_teardown_check"]
        assert verdict.outcome == "failed"
        assert "has changed errors, which the teardown of the fixture shared_errors" in verdict.text
    else:  # pytest attributes the error to the module's last test
        assert "the shared teardown has seen an error" in verdicts["test_command"].text


def test_command_imports_the_files_of_its_own_fixtures(verdicts: dict[str, Verdict], mode: str) -> None:
    if mode == "forked":
        assert verdicts["test_command"].outcome == "passed", verdicts["test_command"].text
