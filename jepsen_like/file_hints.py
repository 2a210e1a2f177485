"""What a file or folder is that was given to a command for others, and which command takes it."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tercet.net.command_hints import command

__all__ = ["meant"]

#: What a folder has in it -> what it is.
_FOLDERS: Final = {"outcome.json": "a kept run", "campaign.jsonl": "a campaign"}
#: What is among the first bytes of a file -> what it is, and what takes it.
_FILES: Final = {
    b"TERCETTR": ("a trace", "trace show"),
    b"tercet-trace": ("a trace", "trace show"),
    b"tercet-history": ("a history", "check"),
}
_FIRST_BYTES: Final = 64


def meant(path: Path) -> str:
    """Words to end an error with; "" when this is nothing that we know."""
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
