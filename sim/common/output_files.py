"""The files in a command's arguments. ``-`` stands for standard input or standard output.

Before a long run starts, check that its output files will be writable, and will replace nothing else.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from tercet.net.common.user_files import STANDARD_INPUT_PATH
from tercet.net.real.part_file import is_pipe_or_device
from tercet.net.real.pipes import DASH, messages_apart_from

_START_BYTES: Final = 2**20  # enough to get past the style sheet of a page
_STANDARD_INPUT: Final = Path(STANDARD_INPUT_PATH)
_STANDARD_OUTPUT: Final = Path("/dev/stdout")


class OutputKind(NamedTuple):
    """The files that an option writes."""

    description: str
    start: bytes  # a regular expression that the start of such a file matches

    def describes(self, path: Path) -> bool:
        """Return whether the path is a readable regular file of this kind."""
        if not path.is_file() or not os.access(path, os.R_OK):
            return False
        with path.open("rb") as file:
            return re.match(self.start, file.read(_START_BYTES), re.DOTALL) is not None

    def require_replaceable(self, path: Path, inputs: Iterable[Path] = ()) -> None:
        """Raise ``click.BadParameter`` if the path is one of the inputs, or has data of another kind."""
        if path.is_file() and any(file.exists() and file.samefile(path) for file in inputs):
            raise click.BadParameter(f"{path} is an input of this command, so it is not overwritten")
        # Standard output is never emptied, so it may be a file to which the shell appends.
        has_data = path != _STANDARD_OUTPUT and path.is_file() and path.stat().st_size > 0
        if has_data and not self.describes(path):
            raise click.BadParameter(f"{path} exists and is not {self.description}, so it is not overwritten")

    def remove_earlier(self, path: Path) -> None:
        """Delete the output of an earlier command, which a reader would take for that of this one."""
        # A link may lead to an archived page, and /dev/stdout to a file with many.
        if self.describes(path) and not path.is_symlink():
            path.unlink()


TRACE: Final = OutputKind("a trace", rb"TERCETTR")
HISTORY_PAGE: Final = OutputKind("a history's report", rb'<!doctype html>.*<body class="invalid history">')
#: A CBOR map whose first entry is "format": "tercet-trace". Each text follows a byte with its length.
CBOR_TRACE: Final = OutputKind("a trace in CBOR", rb"[\xa0-\xbf]\x66format\x6ctercet-trace")
EXPORT: Final = OutputKind(
    "a page or a diagram of the player",
    rb'<!doctype html>.*<dl id="facts">.*<script type="application/json" id="data">'
    rb'|<svg .*<rect class="paper" .*<text class="title ink" ',
)


def is_stream(path: Path) -> bool:
    """Return whether no other file can be named after ``path``, because it is a pipe or a standard stream."""
    return is_pipe_or_device(str(path)) or path in (_STANDARD_INPUT, _STANDARD_OUTPUT)


class InputPath(click.Path):
    """Click parameter type for a file or a directory to read."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        if value == DASH:
            return _STANDARD_INPUT
        return Path(os.fsdecode(super().convert(value, param, ctx)))


class OutputFile(click.Path):
    """Click parameter type for an output file. An existing file must be empty or of the same kind.

    Without a kind, the command must call ``require_replaceable`` when it has chosen the file and its kind.
    If the file is standard output, the command's messages go to standard error.
    """

    def __init__(self, kind: OutputKind | None = None) -> None:
        super().__init__(path_type=Path, dir_okay=False, writable=True)
        self._kind = kind

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """Return the path, or fail if the file cannot be created or must not be replaced."""
        path = _STANDARD_OUTPUT if value == DASH else Path(os.fsdecode(super().convert(value, param, ctx)))
        if str(path) == DASH:  # ``Path`` has dropped the directory of "./-"
            path = path.absolute()
        if ctx is not None:
            ctx.with_resource(messages_apart_from(str(path)))
        if not path.exists() and not os.access(path.parent, os.W_OK | os.X_OK):
            missing = "no such directory:" if not path.parent.exists() else "directory is not writable:"
            self.fail(f"{missing} {path.parent}", param, ctx)
        if self._kind is not None:
            self._kind.require_replaceable(path)
        return path
