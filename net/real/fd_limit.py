"""How many files and connections the system lets this process have open."""

from __future__ import annotations

import resource
from typing import Final

__all__ = ["open_files_limit", "raise_open_files_limit"]

#: What systems take that call their hard limit infinite and refuse an infinite soft one.
_MODEST: Final = 10_240


def open_files_limit() -> int:
    """The soft limit: the one that counts."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 20 if soft == resource.RLIM_INFINITY else soft


def raise_open_files_limit() -> None:
    """Raise the soft limit as far as we may.

    It is 1024 in a usual shell, for programs that call select(); a server that does not may have more.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, _MODEST):
        if soft == resource.RLIM_INFINITY or (wanted != resource.RLIM_INFINITY and wanted <= soft):
            return
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            continue
        return
