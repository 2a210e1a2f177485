"""Certificates and keys in memory, in place of a disk."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class MemoryFiles:
    """Files that never change. It implements ``HasDisk`` and ``TlsFiles``, and compares by content."""

    contents: tuple[tuple[str, bytes], ...] = field(repr=False)  # each with its path

    @property
    def disk(self) -> MemoryFiles:
        return self

    def read(self, path: str, /) -> bytes:
        return dict(self.contents)[path]

    def reload(self, *, even_if_unchanged: bool = False) -> str:
        return ""

    def in_use(self) -> MemoryFiles:
        return self
