"""Pause the garbage collector while a large state is loaded, then freeze the result.

Loading a million keys creates millions of objects and no garbage. Repeated collections took as long as the
load itself, and one more full collection ran while the member was already serving. Frozen objects are still
freed by reference counting.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["gc_paused"]


@contextmanager
def gc_paused() -> Iterator[None]:
    """Disable the garbage collector in the block, then ``gc.freeze``. A no-op if it is already disabled."""
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
