"""Recognize a file or directory that was passed to the wrong command, and suggest the right command."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tercet.net.common.command_hints import command

#: Marker file -> description of the directory.
_DIRECTORIES: Final = {"outcome.json": "a stored run", "campaign.jsonl": "a campaign"}
#: Magic bytes near the start of a file -> (description, command that reads it).
_FILES: Final = {
    b"TERCETTR": ("a trace", "trace show"),
    b"tercet-trace": ("a trace", "trace show"),
    b"tercet-history": ("a history", "check"),
}
_FIRST_BYTES: Final = 64


def file_hint(path: Path) -> str:
    """Return a hint to append to an error message, or "" if the path is not recognized."""
    for name, description in _DIRECTORIES.items():
        if (path / name).is_file():
            return _hint(description, "campaign report", path)
        if path.name == name and path.is_file():
            return _hint(description, "campaign report", path.parent)
    if path.name == "plan.json" and path.is_file():
        return _hint("the plan of a run", "campaign replay", path)
    if path.name in ("operations.json", "watch.json") and path.parent.name.startswith("client-"):
        return _hint("part of a robustness report", "check", path.parent.parent)
    if path.is_file():
        with path.open("rb") as file:
            start = file.read(_FIRST_BYTES)
        for magic, (description, subcommand) in _FILES.items():
            if magic in start:
                return _hint(description, subcommand, path)
    return ""


def _hint(description: str, subcommand: str, path: Path) -> str:
    return f"; this is {description}: {command('tercet', *subcommand.split(), str(path))}"
