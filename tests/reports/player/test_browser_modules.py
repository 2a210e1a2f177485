"""Run a what-if branch on nothing but the modules that an exported page contains.

An import in ``core`` or ``sim`` can break that page, so this test is not among the slow ones of ``reports``.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from tercet.core.trace import Header, Trace
from tercet.reports.player.page import packed
from tercet.reports.player.pyodide_bundle import zip_modules

_STANDALONE_SCRIPT = """
import json, sys
sys.path[:0] = sys.argv[1:3]
from tercet.reports.player.what_if import handle_packed
from tercet.reports.ablations import WITHOUT, without
for rule in WITHOUT:
    with without(rule): pass
commands = ["cluster 1 2 3 pre_vote=no", "without majority of votes", "campaign 1", "campaign 2", "go 9"]
response = handle_packed(sys.stdin.read(), json.dumps({"turns": [{"at": -1, "do": commands}]}))
print("election safety" in response)
"""


@pytest.mark.costly
def test_bundled_modules_depend_only_on_msgspec(tmp_path: Path) -> None:
    (tmp_path / "tercet.zip").write_bytes(zip_modules())
    (tmp_path / "msgspec").symlink_to(Path(msgspec.__file__).parent)
    done = subprocess.run(
        [sys.executable, "-S", "-c", _STANDALONE_SCRIPT, str(tmp_path / "tercet.zip"), str(tmp_path)],
        input=packed(Trace(Header(), (), False)), capture_output=True, text=True, cwd=tmp_path,
    )  # fmt: skip
    assert (done.stdout.strip(), done.stderr) == ("True", "")
