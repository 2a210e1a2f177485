"""Pages written to be carried away: with or without the core that answers "what if?" in a browser alone."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click

from .page import Play, Words, render_page
from .pyodide_bundle import PyodideMissing, core_script, fetch_parts

__all__ = ["core_option", "export_page"]

F = TypeVar("F", bound=Callable[..., Any])


def core_option(default: str) -> Callable[[F], F]:
    """The option ``--core`` of commands that export pages."""
    return click.option(
        "--core", type=click.Choice(["beside", "inside", "none"]), default=default, show_default=True,
        help='What answers "what if?" in a browser alone, 9 MB: in a file beside the page, in it, or not.',
    )  # fmt: skip


def export_page(
    plays: Sequence[Play], target: Path, core: str, *, title: Words = "", language: str = ""
) -> str:
    """Write plays as one page, and the core where the option says.

    Returns:
        What was written, in words.

    Raises:
        OSError: a file cannot be written.
    """
    script = "" if core == "none" else _core()
    beside = target.with_suffix(".core.js") if script and core == "beside" else None
    page = render_page(
        plays, title=title, language=language,
        core=beside.name if beside else "", inside=script if core == "inside" else "",
    )  # fmt: skip
    target.write_text(page, encoding="utf-8")
    if beside is None:
        return str(target)
    beside.write_text(script, encoding="utf-8")
    return f"{target} and {beside}: keep them together"


def _core() -> str:
    """The core for browsers; "" with a word of explanation when it cannot be had."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tercet" / "browser"
    try:
        if not folder.is_dir():
            click.echo("fetching Python for browsers, 7 MB, once ...", err=True)
        fetch_parts(folder)
    except PyodideMissing as problem:
        click.echo(f'{problem}; the page is written without "what if?", as with --core none', err=True)
        return ""
    return core_script(folder)
