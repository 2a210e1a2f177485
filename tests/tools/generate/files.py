"""Generators that only run another program."""

from __future__ import annotations

import subprocess
import sys

import click

from ..programs import VENV, Arguments, make, run, run_pytest
from tests.support.paths import DOCS, ROOT


@click.command()
def proto() -> None:
    """Compile the .proto files, with the versions in tests/tools/generate/requirements.txt."""
    make(f"{VENV}/protoc/.installed")
    programs = ROOT / VENV / "protoc" / "bin"
    files = sorted(path.relative_to(ROOT) for path in (ROOT / "src/tercet/core/wire/proto").glob("*.proto"))
    options = (f"--plugin={programs}/protoc-gen-mypy", "-I", "src", "--python_out=src", "--mypy_out=src")
    run(programs / "python", "-m", "grpc_tools.protoc", *options, *files)


@click.command()
def openapi() -> None:
    """Store the output of `tercet openapi`."""
    document = subprocess.check_output([sys.executable, "-m", "tercet", "openapi"])
    (DOCS / "openapi.json").write_bytes(document)


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[PYTEST_ARGS]...")
def seeds(arguments: Arguments) -> None:
    """Store the seeds that find planted bugs."""
    make()
    run_pytest("-n 2 --timeout=0 -m scan --store-seeds", arguments)


@click.command()
def durations() -> None:
    """Run CI's two tiers, and store the seconds of each test file."""
    run("make", "test", "test-extended", PYTEST_ARGS="--store-durations")
