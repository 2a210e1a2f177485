"""Run make, pytest and other programs in the root of the checkout."""

from __future__ import annotations

import os
import shlex
import subprocess
from pathlib import Path
from typing import Final, TypeAlias

import click

from tests.support.paths import ROOT

Arguments: TypeAlias = tuple[str, ...]

VENV: Final = os.environ.get("VENV", ".venv")


def run(*command: str | Path, **variables: str) -> None:
    """Print and run a command with further environment variables. Raise ``ClickException`` if it fails."""
    words = [str(word) for word in command]
    click.echo(shlex.join(words), err=True)
    try:
        status = subprocess.call(words, cwd=ROOT, env=os.environ | variables)
    except OSError as error:
        raise click.ClickException(f"cannot run {words[0]}: {error.strerror}") from error
    if status:
        raise click.ClickException(f"{words[0]} exited with status {status}")


def make(*arguments: str, venv: str = VENV) -> None:
    """Install the test dependencies into ``venv``, and make the given targets."""
    # A parallel make that has started this tool does not pass on the descriptors that its flags name.
    run("make", "--silent", f"VENV={venv}", f"{venv}/.dev-installed", *arguments, MAKEFLAGS="")


def run_pytest(options: str, arguments: Arguments, venv: str = VENV, **variables: str) -> None:
    timeout = f"--timeout={os.environ.get('TEST_TIMEOUT', '600')}"
    run(f"{venv}/bin/pytest", "-q", timeout, *shlex.split(options), *arguments, **variables)
