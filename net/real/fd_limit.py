"""The process's file descriptor limit (RLIMIT_NOFILE)."""

from __future__ import annotations

import resource
from typing import Final

__all__ = ["open_files_limit", "raise_open_files_limit"]

#: Fallback for systems that report an infinite hard limit but reject an infinite soft limit.
_FALLBACK_LIMIT: Final = 10_240


def open_files_limit() -> int:
    """Return the soft limit, which is the one enforced."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 20 if soft == resource.RLIM_INFINITY else soft


def raise_open_files_limit() -> None:
    """Raise the soft limit as far as permitted.

    Shells usually set it to 1024 for the sake of select(), which this server does not use.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, _FALLBACK_LIMIT):
        if soft == resource.RLIM_INFINITY or (wanted != resource.RLIM_INFINITY and wanted <= soft):
            return
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            continue
        return
