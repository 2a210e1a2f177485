"""Free the values that a thread has stored in instances of ``threading.local``, before the thread ends.

Python frees them after the thread's last line of code, when a simulated thread no longer has the turn. A
file or a connection among them could then not close, and would keep its locks.

Source: CPython's ``Modules/_threadmodule.c``. It has no function for this, and has had two designs.
"""

from __future__ import annotations

import ctypes
import gc
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["freeing_thread_locals"]

_KEY_PREFIXES: Final = ("thread.local.", "_thread._local.")
_address_of_thread_dictionary = ctypes.PYFUNCTYPE(ctypes.c_void_p)(
    ("PyThreadState_GetDict", ctypes.pythonapi)
)


@contextmanager
def freeing_thread_locals() -> Iterator[None]:
    """After the body, free the calling thread's values in the instances that it has first used there."""
    earlier = _releases_by_instance()  # such as Trio's, which the finalizers need
    try:
        yield
    finally:
        for key, release in _releases_by_instance().items():
            if key not in earlier:
                release()


def _releases_by_instance() -> dict[object, Callable[[], object]]:
    """For each instance that the calling thread has used, return a function that frees its values there."""
    # A new instance reveals the design of this Python: only in the newer one does it refer to a set.
    probe = threading.local()
    for watchers in gc.get_referents(probe):
        if type(watchers) is set:
            # In the newer design, each instance has a weak reference to one object of the thread, with a
            # callback that frees the values. The functions keep these references, so their IDs stay unique.
            [watcher] = watchers
            references = [other for other in weakref.getweakrefs(watcher()) if other is not watcher]
            return {id(reference): partial(reference.__callback__, reference) for reference in references}
    # In the older design, the values live as long as the instance's entry in a dictionary of the thread.
    del probe  # this removes its entry
    entries: dict[Any, object] = ctypes.cast(_address_of_thread_dictionary(), ctypes.py_object).value
    keys = [key for key in list(entries) if isinstance(key, str) and key.startswith(_KEY_PREFIXES)]
    return {key: partial(entries.pop, key, None) for key in keys}
