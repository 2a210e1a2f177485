"""The command line with which Tercet starts each of its Python child processes."""

from __future__ import annotations

import sys


def python_command(*arguments: str, trusts_directory: bool = False) -> tuple[str, ...]:
    """Return the command that runs this interpreter with ``arguments``, such as ``"-m", "tercet"``.

    With ``-m`` or ``-c``, Python normally imports from the current directory first. A file ``tercet.py`` in a
    colleague's run or in a shared directory would then run as the user. The option ``-P`` prevents that.

    Args:
        trusts_directory: Allow those imports. Pass True only if this process imports from there too.
    """
    if trusts_directory:
        return (sys.executable, *arguments)
    return (sys.executable, "-P", *arguments)
