"""Run short commands of ``tercetctl`` and ``tercetutl`` in this process, without starting an interpreter."""

from __future__ import annotations

import io
from contextlib import redirect_stderr, redirect_stdout

from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program

from .processes import CTL_TIMEOUT_FLAGS, Member, environment

_PROGRAMS = {"tercetctl": ETCDCTL, "tercetutl": ETCDUTL}


def run(program: str, *arguments: str) -> str:
    """Return a command's stdout, followed by its stderr."""
    stdout, stderr = io.TextIOWrapper(io.BytesIO()), io.TextIOWrapper(io.BytesIO())
    with redirect_stdout(stdout), redirect_stderr(stderr):
        run_program(_PROGRAMS[program].called_as(program), arguments, environment())
    return (stdout.detach().getvalue() + stderr.detach().getvalue()).decode()


def ctl(member: Member, *arguments: str) -> str:
    return run("tercetctl", *CTL_TIMEOUT_FLAGS, "--endpoints", member.endpoint, *arguments)
