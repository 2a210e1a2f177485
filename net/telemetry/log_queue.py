"""Write log lines in a thread, so that a slow disk or a full pipe never blocks the event loop.

The queue is bounded by size. When it is full, the oldest lines are dropped, so that the last lines of a
failing process remain. The thread exists only while there are lines to write.

``logging.handlers.QueueListener`` is not used, because it needs an explicit stop, which waits without limit.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from tercet.net.common.portable import after_fork

from .log import LineWithException

QUEUE_CHARACTERS_MAX: Final = 4 << 20
#: The longest wait of ``flush_logs``, so that a blocked output cannot prevent an exit.
FLUSH_SECONDS: Final = 5.0  # Fixed: a blocked output must not prevent the exit.
#: Lines are joined up to this size, because the thread must compete for the GIL after each write. Linux does
#: not interleave such a write to a pipe with those of other processes (PIPE_BUF).
_WRITE_CHARACTERS: Final = 4096
#: An exception counts as this much text, because it keeps other objects alive. This exceeds
#: ``_WRITE_CHARACTERS``, so its line is never joined with another, which would lose the exception.
_EXCEPTION_CHARACTERS: Final = 64 << 10
_IDLE_SECONDS: Final = 1.0  # Fixed: it ends only an unused thread.

_queues_with_thread: set[LogQueue] = set()


class LogQueue:
    """Passes lines to ``output`` in order. Any thread may call ``write``.

    Args:
        output: Writes whole lines. It may block, and must not raise.
        report_dropped: Called in the writer thread with the number of lines that are missing at this point
            of the output.
    """

    def __init__(self, output: Callable[[str], object], report_dropped: Callable[[int], object]) -> None:
        #: Lines dropped so far.
        self.dropped = 0
        self._output = output
        self._report_dropped = report_dropped
        self._reported_drops = 0
        self._lines: deque[str] = deque()
        self._queued_characters = 0
        self._is_writing = False
        self._changed = threading.Condition()

    def write(self, line: str) -> None:
        """Queue a line, including its newline, without waiting for the output."""
        with self._changed:
            self._lines.append(line)
            self._queued_characters += _size(line)
            # The new line stays, even if it alone exceeds the limit.
            while self._queued_characters > QUEUE_CHARACTERS_MAX and len(self._lines) > 1:
                self._queued_characters -= _size(self._lines.popleft())
                self.dropped += 1
            self._changed.notify_all()
            self._start_thread()

    def flush(self, seconds: float) -> None:
        """Block until the queued lines are written, for at most ``seconds``."""
        with self._changed:
            self._changed.wait_for(lambda: not (self._lines or self._is_writing), seconds)

    def _start_thread(self) -> None:
        """Start the writer thread unless it runs. The caller holds the lock."""
        if self not in _queues_with_thread:
            _queues_with_thread.add(self)
            try:
                threading.Thread(target=self._run, name="log-writer", daemon=True).start()
            except RuntimeError:  # no thread is available; the next line tries again
                _queues_with_thread.discard(self)

    def _run(self) -> None:
        """In the writer thread: write lines in batches, outside the lock, until the queue stays empty."""
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                if not self._changed.wait_for(lambda: self._lines, _IDLE_SECONDS):
                    _queues_with_thread.discard(self)
                    return
                self._is_writing = True
                unreported_drops = self.dropped - self._reported_drops
                self._reported_drops = self.dropped
                text = self._take_batch()
            if unreported_drops:
                self._report_dropped(unreported_drops)
            self._output(text)

    def _take_batch(self) -> str:
        """Remove and join the oldest lines: one, and more while they fit. The caller holds the lock."""
        text = self._lines.popleft()
        while self._lines and _size(text) + _size(self._lines[0]) <= _WRITE_CHARACTERS:
            text += self._lines.popleft()
        self._queued_characters -= _size(text)
        return text


def _size(text: str) -> int:
    if isinstance(text, LineWithException):
        return len(text) + _EXCEPTION_CHARACTERS
    return len(text)


@atexit.register
def flush_logs() -> None:
    """Block until this process has written its queued log lines, for at most ``FLUSH_SECONDS``."""
    deadline = time.monotonic() + FLUSH_SECONDS
    for queue in _queues_with_thread.copy():
        queue.flush(max(0.0, deadline - time.monotonic()))


after_fork(_queues_with_thread.clear)  # a child of an embedding program has none of the threads
