"""Call the state machine of ``shop_machine`` with ``tercetctl``."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

from .processes import CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster, Member, environment, wait_until
from .shop_machine import order_request


def order(member: Member, *arguments: object) -> None:
    wait_until(
        "shop is active", lambda: member.http("/v3/machine/call", {"machine": "shop", "method": "sold"})
    )
    assert member.http("/v3/machine/call", order_request(*arguments)) is not None


def run(program: str, *arguments: str) -> str:
    command = [str(Path(sys.executable).with_name(program)), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, env=environment())
    return done.stdout + done.stderr


def ctl(cluster: Cluster, line: str) -> str:
    return run(
        "tercetctl", *CTL_TIMEOUT_FLAGS, "--endpoints", cluster.members[-1].endpoint, *shlex.split(line)
    )
