"""Tercet's child processes do not import from the current directory."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tercet.net.common.python_command import python_command

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("is_trusted", [False, True])
@pytest.mark.parametrize("arguments", [("-m", "colorsys"), ("-c", "import colorsys")])
def test_child_imports_only_from_a_trusted_directory(
    tmp_path: Path, arguments: tuple[str, str], is_trusted: bool
) -> None:
    (tmp_path / "colorsys.py").write_text("print('local')")
    command = python_command("-E", "-S", *arguments, trusts_directory=is_trusted)
    assert (b"local" in subprocess.check_output(command, cwd=tmp_path)) == is_trusted


def test_no_other_module_builds_a_python_command() -> None:
    builders = {
        path.relative_to(ROOT).as_posix()
        for package in ("core", "net", "sim", "jepsen_like", "reports", "src")
        for path in (ROOT / package).rglob("*.py")
        if re.search(rb"sys\.executable[,\]]", path.read_bytes())
        and not path.is_relative_to(ROOT / "sim/applications/commands")  # simulated processes
    }
    # ``__main__`` only repeats the command line of its own process.
    assert builders == {"net/common/python_command.py", "src/tercet/__main__.py"}
