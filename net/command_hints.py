"""Build command lines that users can copy from a message into any shell."""

from __future__ import annotations

import shlex
import shutil
import sys
from pathlib import Path

__all__ = ["command"]


def command(program: str, *words: str) -> str:
    """Return a command line for one of our programs, with its full path unless PATH resolves to it."""
    beside = Path(sys.executable).parent / program
    found = shutil.which(program)
    if not beside.exists() or (found and Path(found).samefile(beside)):
        return shlex.join([program, *words])
    return shlex.join([str(beside), *words])
