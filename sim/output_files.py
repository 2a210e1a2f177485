"""Files that a long run writes at its end: whether they can be written is asked before it begins."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

__all__ = ["OutputFile"]


class OutputFile(click.Path):
    """The type of an option that names a file to be written."""

    def __init__(self) -> None:
        super().__init__(path_type=Path, dir_okay=False, writable=True)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """The path; fails where no file can be made."""
        path = Path(os.fsdecode(super().convert(value, param, ctx)))
        if not path.exists() and not os.access(path.parent, os.W_OK | os.X_OK):
            missing = "there is no folder" if not path.parent.exists() else "nothing can be written to"
            self.fail(f"{missing} {path.parent}", param, ctx)
        return path
