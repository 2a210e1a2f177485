"""What programs log, as lines of the story that a failed test tells."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from ..world.host import CURRENT_PROCESS

__all__ = ["told_logs"]

#: An object's place in memory: another one each time, and of no use to a person.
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
    """Tell host and text of every line that programs log in the body, at the levels that are switched on."""
    teller = _Teller(tell)
    logging.getLogger().addHandler(teller)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(teller)
