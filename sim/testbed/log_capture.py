"""Capture the log records of simulated programs for the timeline of a failed test."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from ..world.host import CURRENT_PROCESS

__all__ = ["told_logs"]

#: Memory addresses in reprs, which are nondeterministic and uninformative.
_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")


class _Teller(logging.Handler):
    def __init__(self, tell: Callable[[str, str], None]) -> None:
        super().__init__()
        self._tell = tell

    def emit(self, record: logging.LogRecord) -> None:
        process = CURRENT_PROCESS.get(None)
        if process is None:
            return
        try:
            text = record.getMessage()
        except Exception:
            self.handleError(record)
            return
        for line in _ADDRESS.sub("", text).splitlines():
            self._tell(process.host.name, f"{record.levelname.lower()}: {line}")


@contextmanager
def told_logs(tell: Callable[[str, str], None]) -> Iterator[None]:
    """Call ``tell(host, text)`` for each line that programs log in the body at an enabled level."""
    teller = _Teller(tell)
    logging.getLogger().addHandler(teller)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(teller)
