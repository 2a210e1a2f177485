"""Tell apart the classes whose instances share the keys of one service.

A *service* is the bare name of the class that declares the remote methods, so that the class can move to
another module. Its subclasses therefore share its rows, and so would an unrelated class with that name.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Annotated

import msgspec

from tercet.core.remote.keys import read_class, read_value


class ServedClass(msgspec.Struct, frozen=True, array_like=True):
    """A class, as a row or a call describes it to another process."""

    #: The names of the declaring class and of its subclasses, down to this one.
    lineage: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    module: str  # of the declaring class
    methods: tuple[str, ...]  # the remote ones

    def __str__(self) -> str:
        declaring = f"{self.module}.{self.lineage[0]}"
        return declaring if len(self.lineage) == 1 else f"{self.lineage[-1]}({declaring})"

    def encode(self) -> bytes:
        """Return the part of a row's value for ``core.remote.keys.row_value``."""
        return msgspec.json.encode(self)

    def is_a(self, wanted: ServedClass) -> bool:
        """Return whether this may be ``wanted`` or a subclass of it, in any release."""
        # A class that has moved keeps its methods, unless it has only gained or only lost some.
        fewer, more = sorted((set(self.methods), set(wanted.methods)), key=len)
        return wanted.lineage[-1] in self.lineage and (self.module == wanted.module or fewer <= more)

    def includes_row(self, value: bytes) -> bool:
        """Return whether the row with this value may stand for an instance of this class."""
        served = _class_of_row(value)
        return served is None or served.is_a(self)

    def conflict_with_row(self, value: bytes, process: str) -> str:
        """Return why an instance of ``process`` may not take the key of a row; "" if it may."""
        served = _class_of_row(value)
        if served is None:
            return ""
        # A restarted container may have the name of its predecessor, so the name alone proves nothing.
        has_both = served.module != self.module and read_value(value)[1] == process and served._is_imported()
        if not has_both and (served.is_a(self) or self.is_a(served)):
            return ""
        return f"its class is {served}, which shares its keys with {self}: use another key"

    def _is_imported(self) -> bool:
        """Return whether its module defines the declaring class here, and does not only import it."""
        declaring = getattr(sys.modules.get(self.module), self.lineage[0], None)
        return getattr(declaring, "__module__", None) == self.module


def _class_of_row(value: bytes) -> ServedClass | None:
    """Return the class in the value of a row; None if it has none, as in version 0.3."""
    return _decode(read_class(value))


@lru_cache(256)
def _decode(data: bytes) -> ServedClass | None:
    try:
        return msgspec.json.decode(data, type=ServedClass)
    except ValueError:
        return None


class ClassesInUse:
    """The classes that one client serves. Two with one name cannot be a class that has moved. Thread-safe."""

    def __init__(self) -> None:
        self._blocks: dict[tuple[str, str], set[object]] = {}  # by service and module

    @asynccontextmanager
    async def serving(self, served: ServedClass) -> AsyncIterator[None]:
        """Count a ``serve`` block. Raises ``TypeError`` while one of another module has the same service."""
        service = served.lineage[0]
        block = object()
        blocks = self._blocks.setdefault((service, served.module), set())
        blocks.add(block)
        try:
            for (other_service, module), others in self._blocks.copy().items():
                if others and other_service == service and module != served.module:
                    raise TypeError(
                        f"this client already serves {module}.{service}, whose keys and calls"
                        f" {served.module}.{service} would share: rename one of the classes"
                    )
            yield
        finally:
            blocks.remove(block)
