"""Recognize a file or directory that was passed to the wrong command, and suggest the right command."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tercet.net.command_hints import command

__all__ = ["meant"]

#: Marker file -> description of the directory.
_FOLDERS: Final = {"outcome.json": "a stored run", "campaign.jsonl": "a campaign"}
#: Magic bytes near the start of a file -> (description, command that reads it).
_FILES: Final = {
    b"TERCETTR": ("a trace", "trace show"),
    b"tercet-trace": ("a trace", "trace show"),
    b"tercet-history": ("a history", "check"),
}
_FIRST_BYTES: Final = 64


def meant(path: Path) -> str:
    """Return a hint to append to an error message, or "" if the path is not recognized."""
    for name, what in _FOLDERS.items():
        if (path / name).is_file():
            return _say(what, "campaign report", path)
        if path.name == name and path.is_file():
            return _say(what, "campaign report", path.parent)
    if path.is_file():
        with path.open("rb") as file:
            start = file.read(_FIRST_BYTES)
        for mark, (what, words) in _FILES.items():
            if mark in start:
                return _say(what, words, path)
    return ""


def _say(what: str, words: str, path: Path) -> str:
    return f"; this is {what}: {command('tercet', *words.split(), str(path))}"
