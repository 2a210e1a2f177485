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

from ...host_os.process.hashes import AssignedHash, next_hash
from ...host_os.process.thread_locks import set_methods
from .interpreter import Switcher

_address_hash = object.__hash__


@contextmanager
def seeded_hashes(switcher: Switcher) -> Iterator[None]:
    """In the body, replace ``object.__hash__``, so that the sets of a command have a reproducible order.

    If a command has imported its own copy of a module, the instances of that module's classes get hashes from
    the seed. All other objects keep their usual hash: their address.

    Args:
        switcher: Knows whether a command is running, and which modules it shares with the test.
    """
    # By the usual hash of each live object that has been hashed, the hash that it was given.
    assigned_hashes: dict[int, AssignedHash] = {}

    def __hash__(self: object) -> int:
        """Return an object's recorded hash. At the first call for the object, choose and record it."""
        address = _address_hash(self)
        assigned = assigned_hashes.get(address)
        if assigned is not None:
            return assigned.value

        cls = type(self)
        # A weak reference removes the entry when the object is freed. If that is impossible, record nothing,
        # or the next object at this address would inherit the entry.
        supports_weak_references = cls.__weakrefoffset__ != 0
        if not supports_weak_references:
            return address
        is_class_of_command = switcher.is_in_command and cls.__module__ not in switcher.shared
        # Even the usual hash is recorded, because a hash must not change when another process asks for it.
        new_hash = next_hash(cls.__qualname__) if is_class_of_command else address
        remove_entry = partial(assigned_hashes.pop, address)  # called when the object is freed
        assigned_hashes[address] = AssignedHash(new_hash, weakref.ref(self, remove_entry))
        return new_hash

    # An ordinary assignment cannot change a built-in type.
    set_methods(object, {"__hash__": __hash__})
    try:
        yield
    finally:
        set_methods(object, {"__hash__": _address_hash})
