"""Regenerate the outputs in campaigns.md by running the guide's own commands. It takes a few seconds."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import click

from tests.support.paths import DOCS

PAGE = DOCS / "campaigns.md"
#: The first and the last line of each excerpt, by the name in its marker.
_EXCERPTS = {
    "summary": r"^\d+ runs?: .*?^coverage: [^\n]*",
    "timeline": r"^(?:[^\n]*\n){3}>[^\n]*VIOLATION: [^\n]*",
}
_LINE_CHARACTERS = 116


def _run(command: str, directory: str) -> str:
    """Return the standard output and error of a ``tercet`` command that reports a failing run."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])  # for its printed commands
    done = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=directory,
        env={**os.environ, "PATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=600,
    )
    if done.returncode != 1:
        raise RuntimeError(f"{command} exited with {done.returncode}:\n{done.stdout}")
    return done.stdout


def _command(text: str, pattern: str) -> str:
    return str(re.findall(rf"^tercet campaign {pattern}$", text, re.MULTILINE)[0])


def _abridged(line: str) -> str:
    line = re.sub(r"\d+ CPU s$", "... CPU s", line)
    return line if len(line) <= _LINE_CHARACTERS else f"{line[: _LINE_CHARACTERS - 4].rstrip()} ..."


def updated(text: str) -> str:
    """Return the page with a new code block after each ``<!-- output: NAME -->``."""
    with tempfile.TemporaryDirectory() as directory:
        output = _run(_command(text, "run .* --mutation read-without-quorum .*"), directory)
        output += _run(_command(text, "replay runs/.*"), directory)

    def block(marker: re.Match[str]) -> str:
        excerpt = re.findall(_EXCERPTS[marker[1]], output, re.MULTILINE | re.DOTALL)[0]
        lines = "\n".join(map(_abridged, excerpt.splitlines()))
        return f"<!-- output: {marker[1]} -->\n\n```text\n{lines}\n```"

    return re.sub(r"<!-- output: (\w+) -->\n\n```text\n.*?```", block, text, flags=re.DOTALL)


@click.command()
def main() -> None:
    """Run the commands of docs/campaigns.md, and store their outputs there."""
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
