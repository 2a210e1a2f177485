"""How a command of API 2 fails. Here a failure's text is all that is printed, ``Error:`` included.

Statuses: 1 wrong arguments, or the server refused a change of users, roles or members; 2 no connection;
3 no such command; 4 the server said no; 5 not every member is healthy.
"""

from __future__ import annotations

from typing import Final

from ..ctl.errors import Failure

__all__ = ["BAD_ARGS", "BAD_CONNECTION", "REFUSED", "UNHEALTHY", "UNKNOWN_COMMAND", "error", "plain"]

BAD_ARGS: Final = 1
BAD_CONNECTION: Final = 2
UNKNOWN_COMMAND: Final = 3
REFUSED: Final = 4
UNHEALTHY: Final = 5


def plain(text: str) -> Failure:
    """A failure that is told without a word before it, as those of users, roles and members."""
    return Failure(BAD_ARGS, text)


def error(text: str, status: int = BAD_ARGS) -> Failure:
    """A failure as commands for keys tell it."""
    return Failure(status, f"Error:  {text}")
