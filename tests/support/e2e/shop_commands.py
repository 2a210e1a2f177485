"""Call the state machine of ``shop_machine`` with ``tercetctl``."""

from __future__ import annotations

import shlex

from . import machine_commands
from .processes import Cluster, Member, wait_until
from .shop_machine import order_request


def order(member: Member, *arguments: object) -> None:
    wait_until(
        "shop is active", lambda: member.http("/v3/machine/call", {"machine": "shop", "method": "sold"})
    )
    assert member.http("/v3/machine/call", order_request(*arguments)) is not None


def ctl(cluster: Cluster, line: str) -> str:
    return machine_commands.ctl(cluster.members[-1], *shlex.split(line))
