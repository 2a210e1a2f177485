"""Open the ``--log-outputs`` targets: stderr, stdout or files.

Files are opened once in append mode, optionally with rotation, and lines are written whole. A full disk or a
closed terminal must not stop a member, so lines that cannot be written are dropped.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial

from ..common.masked_streams import masked_for
from .log_rotation import RotatingFile, Rotation

_STANDARD = {"default": 2, "stderr": 2, "stdout": 1, "systemd/journal": 2}


def open_outputs(outputs: Sequence[str], rotation: Rotation | None = None) -> Callable[[str], None]:
    """Return a function that writes whole lines to every output. It blocks, so ``LogQueue`` calls it.

    Args:
        rotation: Rotation settings for files; None disables rotation.

    Raises:
        OSError: A file cannot be opened.
    """
    writers: dict[int | str, Callable[[bytes], object]] = {}
    for output in outputs or ("default",):
        descriptor = _STANDARD.get(output)
        if descriptor is not None:
            writers[descriptor] = partial(os.write, descriptor)
        else:
            writers[output] = _open(output, rotation)

    def write(line: str) -> None:
        data = masked_for(sys.stderr, line).encode(errors="backslashreplace")
        for writer in writers.values():
            with contextlib.suppress(OSError):
                writer(data)

    return write


def _open(path: str, rotation: Rotation | None) -> Callable[[bytes], object]:
    try:
        return RotatingFile(path, rotation, lambda: datetime.now(UTC)).write
    except OSError as problem:
        reason = (problem.strerror or str(problem)).lower()
        raise OSError(problem.errno, f'open sink "{path}": open {path}: {reason}') from None
