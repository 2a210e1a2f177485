"""Embed JavaScript modules, and the player's look, in a page that loads no other file."""

from __future__ import annotations

import posixpath
import re
from functools import cache
from importlib import resources
from typing import Final
from urllib.parse import quote

import msgspec

_RELATIVE_IMPORT: Final = re.compile(r'(?<= from ")\.[^"]+')
_END_OF_SHARED_STYLE: Final = "/* Only the player has the rest. */"


@cache
def import_map(*entries: str) -> str:
    """Return an import map, as JSON, that has modules and all that they import as ``data:`` URLs.

    Such a URL cannot be the base of a relative one, so each module gets a name, such as "player/dom.js".

    Args:
        entries: Paths below ``reports``, such as "player/static/main.js".
    """
    imports: dict[str, str] = {}
    waiting = list(entries)
    while waiting:
        path = waiting.pop()
        name = _name_of(path)
        if name in imports:
            continue
        source = _read(path)
        for relative in _RELATIVE_IMPORT.findall(source):
            imported = posixpath.normpath(posixpath.join(posixpath.dirname(path), relative))
            source = source.replace(f' from "{relative}"', f' from "{_name_of(imported)}"')
            waiting.append(imported)
        source += f"\n//# sourceURL={name}"  # names the module in stack traces
        imports[name] = "data:text/javascript;charset=utf-8," + quote(source, safe=" (),;:=*{}[]")
    return msgspec.json.encode({"imports": imports}, order="sorted").decode()


def shared_style() -> str:
    """Return the player's rules for buttons and arrows. Its colors apply inside a ``data-theme`` element."""
    style = _read("player/static/style.css")
    return style[: style.index(_END_OF_SHARED_STYLE)]


def _name_of(path: str) -> str:
    package, _directory, file = path.split("/")
    return f"{package}/{file}"


def _read(path: str) -> str:
    return resources.files("tercet.reports").joinpath(path).read_text(encoding="utf-8").rstrip()
