"""Tests for the public API that ``import tercet`` exposes."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
import textwrap

import pytest

import tercet

from tests.support.paths import ROOT
from tests.support.snippets import run_snippet

#: Types that a program only receives from another public name, and that need no example of their own.
ONLY_RECEIVED = {
    "ClusterFailed", "CommandProgram", "Compare", "Deadlock", "Escape", "FaultHandle", "Header", "KeyField",
    "LeadershipChanges", "Livelock", "NeverReached", "Pages", "ProgramExited", "ProgramHung",
    "RequestTimedOut", "RunawayCall", "ServerError", "SimTimeout", "SimulationStuck", "StateLeaked",
    "SyncElection", "SyncIterator", "SyncLeaderHandle", "SyncNamedSubscription", "SyncQueue", "SyncRegistry",
    "SyncStream", "SyncSubscription", "SyncTarget", "SyncWatchStream", "TableItems", "TableKeys",
    "TableValues", "TxnOp", "WatchCancelled",
}  # fmt: skip
NAMES = sorted(set(tercet.__all__) - {"__version__"} - ONLY_RECEIVED)


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'conect'"):
        tercet.conect  # type: ignore[attr-defined]  # noqa: B018


def test_import_loads_no_submodules() -> None:
    """Lazy loading keeps the import time to a few milliseconds."""
    code = "import sys, tercet; print([name for name in sys.modules if 'tercet.' in name or name == 'trio'])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def examples(name: str) -> list[str]:
    """Return the ``Example::`` blocks in the docstring of a public name."""
    text = inspect.getdoc(getattr(tercet, name)) or ""
    found = re.findall(r"^Example::\n\n((?: {4}.*\n?|\n)+)", text, re.MULTILINE)
    return [textwrap.dedent(example) for example in found]


@pytest.mark.costly
@pytest.mark.parametrize("name", NAMES)
def test_every_public_name_has_an_example_that_runs(name: str) -> None:
    found = examples(name)
    assert found
    for example in found:
        run_snippet(name, example)


GUIDE = ROOT / "docs" / "client.md"


@pytest.mark.costly
def test_client_guide_snippets_run() -> None:
    first, *blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert len(blocks) >= 5
    for block in blocks:
        run_snippet(GUIDE.name, block)
    main = first.partition("trio.run(main)")[0]
    run_snippet(GUIDE.name, f"{main}\nawait main()")


def test_client_guide_exception_tree_matches_the_code() -> None:
    tree = re.search(r"```text\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert tree is not None
    ancestors: list[type] = []
    for depth, name in re.findall(r"^([ │├└─]*)(\w+)", tree[1], re.MULTILINE):
        error = getattr(tercet, name)
        ancestors[len(depth) // 4 :] = [error]
        public = [one for one in error.__mro__ if one.__name__ in tercet.__all__]
        assert public == ancestors[::-1]
