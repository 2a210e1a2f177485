"""The two definitions of continuous integration agree."""

from __future__ import annotations

import re

import yaml

from tests.support.paths import ROOT


def test_workflow_runs_the_targets_of_the_script() -> None:
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())
    targets = re.findall(r"^make (\S+)$", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
    assert workflow["jobs"]["make"]["strategy"]["matrix"]["target"] == targets
