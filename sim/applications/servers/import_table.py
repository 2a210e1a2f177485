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

_RTLD_DI_LINKMAP: Final = 2
_DT_NULL: Final = 0
_DT_PLTRELSZ: Final = 2
_DT_STRTAB: Final = 5
_DT_SYMTAB: Final = 6
_DT_RELA: Final = 7
_DT_RELASZ: Final = 8
_DT_JMPREL: Final = 23
#: The tags with the address and the size of each relocation table. Code built with -fno-plt uses the second.
_RELOCATION_TABLES: Final = ((_DT_JMPREL, _DT_PLTRELSZ), (_DT_RELA, _DT_RELASZ))
#: GLOB_DAT and JUMP_SLOT, on x86-64 and on AArch64.
_IMPORT_RELOCATIONS: Final = (6, 7, 1025, 1026)
_SYMBOL_BYTES: Final = 24  # the size of Elf64_Sym
_DYNAMIC_ENTRY: Final = struct.Struct("qQ")  # Elf64_Dyn: tag and value
_RELOCATION: Final = struct.Struct("QIIq")  # see ``_Relocation``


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


class _Relocation(NamedTuple):
    """The fields of an Elf64_Rela, which tells the dynamic linker where to store the address of a symbol."""

    offset: int  # of the pointer, from the library's base address
    kind: int
    symbol_index: int
    addend: int


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def loaded_libraries() -> Iterator[Library]:
    """Yield the shared objects of this process, oldest first."""
    # The dynamic linker keeps a linked list of ``struct link_map``, which starts with the main program.
    main_program = ctypes.c_void_p(_libc()._handle)
    first = ctypes.c_size_t()
    _libc().dlinfo(main_program, _RTLD_DI_LINKMAP, ctypes.byref(first))
    address = first.value
    while address:
        entry = _LinkMap.from_address(address)
        yield Library(entry.path or b"", entry.base, entry.dynamic)
        address = entry.next


@cache
def defines_symbol(library: Library, symbol: str) -> bool:
    """Return whether a library, or one on which it depends, defines a symbol."""
    try:
        # With RTLD_NOLOAD, this only opens a library that is already loaded, and raises otherwise.
        return hasattr(ctypes.CDLL(os.fsdecode(library.path), os.RTLD_NOLOAD), symbol)
    except OSError:
        return False


@cache
def import_pointers(library: Library) -> dict[str, int]:
    """Return the address of the pointer through which a library calls each imported function, by name.

    Each such pointer has a *relocation*: a record that tells the dynamic linker to store the address of a
    symbol at an offset in the library. This function reads those records from memory.
    """
    section = _DynamicSection(library)
    pointers: dict[str, int] = {}
    for relocation in section.relocations():
        if relocation.kind in _IMPORT_RELOCATIONS:
            name = section.symbol_name(relocation.symbol_index)
            pointers[name] = library.base + relocation.offset
    return pointers


class _DynamicSection:
    """The part of a loaded library that locates its tables for the linker: an array of (tag, value) pairs."""

    def __init__(self, library: Library) -> None:
        """Read the pairs from the memory of the loaded library."""
        self._base = library.base
        #: The value of each tag, which is mostly the address or the size of a table.
        self._value_by_tag: dict[int, int] = {}
        address = library.dynamic
        while True:
            tag, value = _DYNAMIC_ENTRY.unpack(ctypes.string_at(address, _DYNAMIC_ENTRY.size))
            if tag == _DT_NULL:  # the end of the array
                break
            self._value_by_tag[tag] = value
            address += _DYNAMIC_ENTRY.size

    def relocations(self) -> Iterator[_Relocation]:
        """Yield the entries of all relocation tables that the library has."""
        for address_tag, size_tag in _RELOCATION_TABLES:
            if address_tag in self._value_by_tag:
                table = ctypes.string_at(self._table_address(address_tag), self._value_by_tag[size_tag])
                for fields in _RELOCATION.iter_unpack(table):
                    yield _Relocation(*fields)

    def symbol_name(self, symbol_index: int) -> str:
        """Return the name of an entry in the symbol table."""
        symbol = self._table_address(_DT_SYMTAB) + symbol_index * _SYMBOL_BYTES
        # The entry's first field, ``st_name``, is the offset of its name in the string table.
        name_offset = ctypes.c_uint32.from_address(symbol).value
        return ctypes.string_at(self._table_address(_DT_STRTAB) + name_offset).decode()

    def _table_address(self, tag: int) -> int:
        """Return the absolute address of the table with this tag."""
        value = self._value_by_tag[tag]
        # On most architectures, glibc has already added the library's base address to the value.
        return value if value >= self._base else value + self._base


def replace_pointer(address: int, value: int) -> int:
    """Store ``value`` in the pointer at ``address``, and return the pointer's previous value.

    This makes the pointer's page of memory writable, and leaves it so.

    Raises:
        OSError: The memory cannot be made writable.
    """
    # The linker may have made the table read-only after filling it in.
    page = ctypes.c_void_p(address - address % mmap.PAGESIZE)
    status = _libc().mprotect(page, ctypes.c_size_t(mmap.PAGESIZE), mmap.PROT_READ | mmap.PROT_WRITE)
    if status != 0:
        raise OSError(ctypes.get_errno(), "cannot change the import table of a library")
    pointer = ctypes.c_size_t.from_address(address)
    previous = pointer.value
    pointer.value = value
    return previous
