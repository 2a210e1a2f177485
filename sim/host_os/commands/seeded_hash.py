"""Give the objects of a command's classes a hash from the seed, so that sets of them have the same order.

``process.hashes`` does that for a few known classes. A command defines thousands, so this module replaces
``object.__hash__`` instead. That affects only the classes that are defined afterwards: each class has copied
the hash function of its bases, in C, when it was defined.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from ..process.hashes import next_hash
from ..process.thread_locks import set_methods
from .interpreter import Switcher

__all__ = ["seeded_hashes"]

_address_hash = object.__hash__


@contextmanager
def seeded_hashes(switcher: Switcher) -> Iterator[None]:
    """In the body, give each object of a command's class a hash from the seed when it is first hashed.

    A command's class is one from a module that the command has imported for itself. All other objects keep
    their usual hash, which comes from their address.

    Args:
        switcher: Knows whether a command is running, and which modules it shares with the test.
    """
    # For each object that has been hashed, by its usual hash: the hash that it was given, and a weak
    # reference to it. The callback of that reference removes the entry when the object dies.
    entries: dict[int, tuple[int, weakref.ref[Any]]] = {}

    def __hash__(self: object) -> int:
        """Return an object's recorded hash. At the first call for the object, choose and record it."""
        address = _address_hash(self)
        entry = entries.get(address)
        if entry is not None:
            recorded_hash, _ = entry
            return recorded_hash

        cls = type(self)
        # If the object does not support weak references, nothing would remove its entry when it dies, and the
        # next object at its address would get that entry. So such an object keeps its usual hash.
        if not cls.__weakrefoffset__:
            return address
        is_class_of_command = switcher.is_in_command and cls.__module__ not in switcher.shared
        # Even the usual hash is recorded, because a hash must not change when another process asks for it.
        new_hash = next_hash(cls.__qualname__) if is_class_of_command else address
        # When the object dies, Python calls ``remove_entry`` with the weak reference as an argument. That
        # becomes the default value of ``pop``, and has no effect.
        remove_entry = partial(entries.pop, address)
        entries[address] = (new_hash, weakref.ref(self, remove_entry))
        return new_hash

    # An ordinary assignment cannot change a built-in type.
    set_methods(object, {"__hash__": __hash__})
    try:
        yield
    finally:
        set_methods(object, {"__hash__": _address_hash})
