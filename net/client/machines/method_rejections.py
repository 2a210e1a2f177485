"""Tell the rejections of a state machine's methods from those of the cluster and the client.

``History`` needs the difference. The mark is a frame in the traceback, because the class and the attributes
of such an error are the user's.
"""

from __future__ import annotations

from traceback import walk_tb
from typing import NoReturn


def raise_for_method(rejection: BaseException) -> NoReturn:
    """Raise in the caller what a command or a query has raised on a member."""
    raise rejection


def is_raised_by_method(error: BaseException) -> bool:
    """Return whether ``raise_for_method`` has raised the error."""
    return any(frame.f_code is raise_for_method.__code__ for frame, _ in walk_tb(error.__traceback__))
