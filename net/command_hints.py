"""How our programs are called from any shell: for commands that a message offers to be copied."""

from __future__ import annotations

import shlex
import shutil
import sys
from pathlib import Path

__all__ = ["command"]


def command(program: str, *words: str) -> str:
    """A command line of ``tercet``, ``tercetctl`` or ``tercetutl``: by name where that finds this one."""
    beside = Path(sys.executable).parent / program
    found = shutil.which(program)
    if not beside.exists() or (found and Path(found).samefile(beside)):
        return shlex.join([program, *words])
    return shlex.join([str(beside), *words])
