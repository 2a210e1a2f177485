"""Run ``tercetctl`` against a cluster with state machines."""

from __future__ import annotations

import subprocess
import sys

from .processes import CTL_TIMEOUT_FLAGS, TIMEOUT, Member, environment


def ctl(member: Member, *args: str) -> str:
    command = [
        sys.executable,
        "-m",
        "tercet.net.cli.ctl",
        *CTL_TIMEOUT_FLAGS,
        "--endpoints",
        member.endpoint,
        *args,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, env=environment())
    return done.stdout + done.stderr
