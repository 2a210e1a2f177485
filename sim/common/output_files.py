"""Check before a long run starts that its output files will be writable."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click


class OutputFile(click.Path):
    """Click parameter type for an output file."""

    def __init__(self) -> None:
        super().__init__(path_type=Path, dir_okay=False, writable=True)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """Return the path, or fail if the file cannot be created."""
        path = Path(os.fsdecode(super().convert(value, param, ctx)))
        if not path.exists() and not os.access(path.parent, os.W_OK | os.X_OK):
            missing = "no such directory:" if not path.parent.exists() else "directory is not writable:"
            self.fail(f"{missing} {path.parent}", param, ctx)
        return path
