"""Run every command in the runbooks, the operations guide and the discovery tutorial, and check its output.

In expected output, ``...`` matches anything and whitespace is normalized. ``exit status N`` gives the
expected exit status; the default is 0.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.docs.shell import Shell, read_runbooks, run_commands, run_page, sections
from tests.support.paths import DOCS, ROOT

pytestmark = pytest.mark.costly

RUNBOOKS = read_runbooks()
#: test_deploy_guide.py runs the same runbooks with the other setup.
PRACTICE = [heading for heading in sections(RUNBOOKS) if heading != "Set up for production"]


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    made = Shell(tmp_path_factory.mktemp("recipes"))
    yield made
    made.kill()
    made.process.communicate()


def test_at_least_ten_runbooks_follow_the_standard_structure() -> None:
    runbooks = re.split(r"^## (?!Set up )", RUNBOOKS, flags=re.MULTILINE)[1:]
    assert len(runbooks) >= 10
    for runbook in runbooks:
        labels = ("**Situation.**", "**Procedure.**", "**Result.**", "**Troubleshooting.**")
        positions = [runbook.find(label) for label in labels]
        assert -1 < positions[0] < positions[1] < positions[2] < positions[3], runbook.partition("\n")[0]


def test_runbooks_that_alerts_name_exist() -> None:
    alerts = " ".join((ROOT / "packaging/monitoring/alerts.yml").read_text().split())
    named = set(re.findall(r'runbook "(.+?)"', alerts))
    assert named
    assert named <= sections(RUNBOOKS).keys()


def test_operations_guide_produces_the_shown_output(tmp_path: Path) -> None:
    run_page((DOCS / "operations.md").read_text(), tmp_path)


@pytest.mark.nightly
@pytest.mark.needs("dig", "haproxy", "curl")
def test_discovery_tutorial_produces_the_shown_output(tmp_path: Path) -> None:
    own_shell = Shell(tmp_path)
    try:
        for commands in sections((DOCS / "discovery-tutorial.md").read_text()).values():
            run_commands(commands, own_shell)
    finally:
        own_shell.kill()
        own_shell.process.communicate()


@pytest.mark.needs("etcd", "etcdctl", "curl", "jq")
@pytest.mark.parametrize("heading", PRACTICE)
def test_runbook_commands_produce_the_shown_output(heading: str, shell: Shell) -> None:
    run_commands(sections(RUNBOOKS)[heading], shell)
