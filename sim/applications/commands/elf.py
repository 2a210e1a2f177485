"""Read and change the dynamic section of a shared library; see elf(5) and ld.so(8).

Only 64-bit, little-endian ELF files are understood. Any other file appears to need no library.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterator, Mapping
from typing import BinaryIO, Final, NamedTuple

_MAGIC: Final = b"\x7fELF\x02\x01"
#: Of the file header: the offset of the section headers, and their number.
_FILE_HEADER: Final = struct.Struct("<40xQ12xH2x")
#: Of a section header: its type, flags, offset, size and link.
_SECTION_HEADER: Final = struct.Struct("<4xIQ8xQQI20x")
_DYNAMIC_ENTRY: Final = struct.Struct("<qQ")

_SHT_DYNAMIC: Final = 6
_SHT_DYNSYM: Final = 11
_SHF_TLS: Final = 0x400
_DT_NEEDED: Final = 1
_DT_SONAME: Final = 14
_DT_RPATH: Final = 15
_DT_RUNPATH: Final = 29
_DT_FLAGS: Final = 30
_DF_STATIC_TLS: Final = 0x10

_SYMBOL_BYTES: Final = 24
_SYMBOL_INFO_OFFSET: Final = 4  # of the byte with the binding in its upper half, and the type in the lower
#: Translates that byte from the binding STB_GNU_UNIQUE to STB_GLOBAL.
_UNIQUE_TO_GLOBAL: Final = bytes.maketrans(bytes(range(0xA0, 0xB0)), bytes(range(0x10, 0x20)))
_ORIGIN: Final = re.compile(r"\$ORIGIN|\$\{ORIGIN\}")


class LinkInfo(NamedTuple):
    """The properties of a library that the dynamic linker uses."""

    #: The name by which other libraries request it, or None if they use that of its file.
    soname: str | None = None
    #: The names of the libraries that it needs.
    needed: tuple[str, ...] = ()
    #: The absolute paths of those entries of its search path that are relative to its own directory.
    relative_search_path: tuple[str, ...] = ()
    #: Its thread-local variables need space in a block of a fixed size, which only a few libraries fit into.
    has_static_tls: bool = False


class _Section(NamedTuple):
    type: int
    flags: int
    offset: int
    size: int
    link: int  # for the two types that are used here, the index of the section with their strings


def read_link_info(path: str) -> LinkInfo:
    """Return the dynamic section of the library at an absolute path. Raise ``OSError`` if it is missing."""
    with open(path, "rb") as file:
        sections = _read_sections(file)
        dynamic = next(_of_type(sections, _SHT_DYNAMIC), None)
        if dynamic is None:
            return LinkInfo()
        entries = list(_DYNAMIC_ENTRY.iter_unpack(_read(file, dynamic)))
        strings = _read(file, sections[dynamic.link])

    def texts(wanted_tag: int) -> list[str]:
        """Return the string of each entry with this tag. An entry's value is an offset into ``strings``."""
        offsets = [value for tag, value in entries if tag == wanted_tag]
        return [_string_at(strings, offset) for offset in offsets]

    search_path = ":".join(texts(_DT_RUNPATH) or texts(_DT_RPATH))  # a RUNPATH overrides an RPATH
    # A library without thread-local variables of its own needs no space for them, even if it has the flag.
    has_tls = any(section.flags & _SHF_TLS for section in sections)
    has_static_tls_flag = bool(dict(entries).get(_DT_FLAGS, 0) & _DF_STATIC_TLS)
    return LinkInfo(
        soname=next(iter(texts(_DT_SONAME)), None),
        needed=tuple(texts(_DT_NEEDED)),
        relative_search_path=_resolve_relative_entries(search_path, origin=os.path.dirname(path)),
        has_static_tls=has_tls and has_static_tls_flag,
    )


def _string_at(string_table: bytes, offset: int) -> str:
    end = string_table.index(b"\0", offset)
    return os.fsdecode(string_table[offset:end])


def _resolve_relative_entries(search_path: str, origin: str) -> tuple[str, ...]:
    """Return the entries of a search path that start with $ORIGIN, with ``origin`` in place of that."""
    directories = []
    for entry in search_path.split(":"):
        variable = _ORIGIN.match(entry)
        if variable is not None:
            directories.append(os.path.normpath(origin + entry[variable.end() :]))
    return tuple(directories)


def make_independent(file: BinaryIO, new_names: Mapping[str, str]) -> None:
    """Change the copy of a library, so that the linker does not connect it to other copies.

    Args:
        new_names: The replacements for its own name and for those of libraries that it needs. Each must have
            as many bytes as the old name.
    """
    sections = _read_sections(file)
    _rename_libraries(file, sections, new_names)
    _make_unique_symbols_global(file, sections)


def _rename_libraries(file: BinaryIO, sections: list[_Section], new_names: Mapping[str, str]) -> None:
    """Replace names of libraries in the string table of the dynamic section."""
    for dynamic in _of_type(sections, _SHT_DYNAMIC):
        string_section = sections[dynamic.link]
        strings = _read(file, string_section)
        # The table of symbol versions names the libraries too, so replace every occurrence.
        for old_name, new_name in new_names.items():
            strings = strings.replace(os.fsencode(old_name) + b"\0", os.fsencode(new_name) + b"\0")
        _write(file, string_section, strings)


def _make_unique_symbols_global(file: BinaryIO, sections: list[_Section]) -> None:
    """Change the binding of each symbol from STB_GNU_UNIQUE to STB_GLOBAL.

    GCC marks the static variables of C++ templates and inline functions as unique. The linker would give all
    copies the variable of the first one.
    """
    for symbol_section in _of_type(sections, _SHT_DYNSYM):
        symbols = bytearray(_read(file, symbol_section))
        info_bytes = slice(_SYMBOL_INFO_OFFSET, None, _SYMBOL_BYTES)
        symbols[info_bytes] = symbols[info_bytes].translate(_UNIQUE_TO_GLOBAL)
        _write(file, symbol_section, bytes(symbols))


def _read_sections(file: BinaryIO) -> list[_Section]:
    """Return the section headers of an ELF file, or none if it has another format or lacks the table."""
    file.seek(0)
    header = file.read(_FILE_HEADER.size)
    if not header.startswith(_MAGIC) or len(header) < _FILE_HEADER.size:
        return []
    offset, count = _FILE_HEADER.unpack(header)
    file.seek(offset)
    table = file.read(count * _SECTION_HEADER.size)
    if len(table) < count * _SECTION_HEADER.size:  # the linker does not need it, so a tool may have cut it
        return []
    return [_Section(*fields) for fields in _SECTION_HEADER.iter_unpack(table)]


def _of_type(sections: list[_Section], section_type: int) -> Iterator[_Section]:
    return (section for section in sections if section.type == section_type)


def _read(file: BinaryIO, section: _Section) -> bytes:
    file.seek(section.offset)
    return file.read(section.size)


def _write(file: BinaryIO, section: _Section, data: bytes) -> None:
    assert len(data) == section.size
    file.seek(section.offset)
    file.write(data)
