"""Capture the log records of simulated programs for the timeline of a failed test."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from ..world.host import CURRENT_PROCESS

__all__ = ["capture_logs"]

#: Memory addresses in reprs, which are nondeterministic and uninformative.
_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")


class _CaptureHandler(logging.Handler):
    def __init__(self, on_line: Callable[[str, str], None]) -> None:
        super().__init__()
        self._on_line = on_line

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
            self._on_line(process.host.name, f"{record.levelname.lower()}: {line}")


@contextmanager
def capture_logs(on_line: Callable[[str, str], None]) -> Iterator[None]:
    """Call ``on_line(host, text)`` for each line that programs log in the body at an enabled level."""
    handler = _CaptureHandler(on_line)
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)
