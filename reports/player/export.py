"""Export standalone player pages, optionally with the in-browser core for what-if branches."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click

from tercet.net.real.pipes import write_output
from tercet.sim.common.output_files import is_stream

from .page import LocalizedText, Play, RuleIndex, render_page
from .pyodide_bundle import PyodideMissing, core_script, fetch_pyodide

F = TypeVar("F", bound=Callable[..., Any])


def core_option(default: str) -> Callable[[F], F]:
    """Return the ``--core`` option for commands that export pages."""
    return click.option(
        "--core", type=click.Choice(["beside", "inside", "none"]), default=default, show_default=True,
        help="Where to put the in-browser Raft core (9 MB) for what-if branches: beside the page, "
            "inside it, or none.",
    )  # fmt: skip


def export_page(
    plays: Sequence[Play],
    target: Path,
    core: str,
    *,
    title: LocalizedText = "",
    language: str = "",
    rule_index: RuleIndex | None = None,
) -> str:
    """Write ``plays`` as one page, with the in-browser core unless it cannot be downloaded.

    Args:
        core: Where to put the core: "beside" the page in a file of its own, "inside" the page, or "none".

    Returns:
        A message that names the files written.

    Raises:
        OSError: A file cannot be written.
    """
    if core == "beside" and is_stream(target):
        core = "inside"
    script = "" if core == "none" else _load_core_script()
    core_file = target.with_suffix(".core.js") if script and core == "beside" else None
    page = render_page(
        plays, title=title, language=language, rule_index=rule_index,
        core=core_file.name if core_file else "", inside=script if core == "inside" else "",
    )  # fmt: skip
    write_output(target, page.encode())
    if core_file is None:
        return str(target)
    write_output(core_file, script.encode())
    return f"{target} and {core_file} (keep both in the same directory)"


def _load_core_script() -> str:
    """Return the script of the in-browser core. Print a warning and return "" if it is unavailable."""
    cache_dir = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tercet" / "browser"
    try:
        if not cache_dir.is_dir():
            click.echo("downloading Pyodide (7 MB, first time only) ...", err=True)
        fetch_pyodide(cache_dir)
    except PyodideMissing as problem:
        click.echo(f"{problem}; writing the page without what-if support, as with --core none", err=True)
        return ""
    return core_script(cache_dir)
