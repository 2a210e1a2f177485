"""Redirect the calls that one shared library makes to the C library, by rewriting its global offset table.

Other libraries and Python itself are not affected. Only 64-bit ELF with glibc is supported.

Source: the System V ABI, chapter 5, "Dynamic Linking"; dlinfo(3).
"""

from __future__ import annotations

import ctypes
import mmap
import os
import struct
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

__all__ = ["Library", "exports", "imports_of", "loaded_libraries", "replace_pointer"]

_RTLD_DI_LINKMAP: Final = 2
_DT_STRTAB: Final = 5
_DT_SYMTAB: Final = 6
#: The tags with the address and the size of each relocation table: DT_JMPREL, and DT_RELA for -fno-plt.
_RELOCATION_TABLES: Final = ((23, 2), (7, 8))
#: GLOB_DAT and JUMP_SLOT, on x86-64 and on AArch64.
_IMPORT_RELOCATIONS: Final = (6, 7, 1025, 1026)
_SYMBOL_BYTES: Final = 24


class _LinkMap(ctypes.Structure):
    _fields_ = (
        ("base", ctypes.c_size_t),
        ("path", ctypes.c_char_p),
        ("dynamic", ctypes.c_size_t),
        ("next", ctypes.c_size_t),
    )


class Library(NamedTuple):
    """A loaded shared object."""

    path: bytes
    base: int  # the address at which it is loaded
    dynamic: int  # the address of its dynamic section


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def loaded_libraries() -> Iterator[Library]:
    """Yield the shared objects of this process, oldest first."""
    first = ctypes.c_size_t()
    _libc().dlinfo(ctypes.c_void_p(_libc()._handle), _RTLD_DI_LINKMAP, ctypes.byref(first))
    address = first.value
    while address:
        entry = _LinkMap.from_address(address)
        yield Library(entry.path or b"", entry.base, entry.dynamic)
        address = entry.next


@cache
def exports(library: Library, symbol: str) -> bool:
    """Return whether a library, or one on which it depends, defines a symbol."""
    try:
        return hasattr(ctypes.CDLL(os.fsdecode(library.path), os.RTLD_NOLOAD), symbol)
    except OSError:
        return False


@cache
def imports_of(library: Library) -> dict[str, int]:
    """Return the address of the pointer through which a library calls each function, by name."""
    tags: dict[int, int] = {}
    position = library.dynamic
    while (entry := struct.unpack("qQ", ctypes.string_at(position, 16)))[0]:
        tags[entry[0]] = entry[1]
        position += 16

    def address_of(tag: int) -> int:
        """glibc relocates these entries on most architectures."""
        return tags[tag] if tags[tag] >= library.base else tags[tag] + library.base

    pointers: dict[str, int] = {}
    for table, size in _RELOCATION_TABLES:
        relocations = ctypes.string_at(address_of(table), tags[size]) if table in tags else b""
        for offset, kind, symbol, _ in struct.iter_unpack("QIIq", relocations):
            if kind in _IMPORT_RELOCATIONS:
                name = ctypes.c_uint32.from_address(address_of(_DT_SYMTAB) + symbol * _SYMBOL_BYTES).value
                pointers[ctypes.string_at(address_of(_DT_STRTAB) + name).decode()] = library.base + offset
    return pointers


def replace_pointer(address: int, value: int) -> int:
    """Store a pointer, and return the previous one. Its page stays writable. Raises ``OSError``."""
    page = ctypes.c_void_p(address - address % mmap.PAGESIZE)
    if _libc().mprotect(page, ctypes.c_size_t(mmap.PAGESIZE), mmap.PROT_READ | mmap.PROT_WRITE):
        raise OSError(ctypes.get_errno(), "cannot change the import table of a library")
    pointer = ctypes.c_size_t.from_address(address)
    previous = pointer.value
    pointer.value = value
    return previous
