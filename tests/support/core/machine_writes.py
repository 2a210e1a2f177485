"""Log entries that write rows of user state machines, as a leader would propose them."""

from __future__ import annotations

import msgspec

from tercet.core.machine import Machine
from tercet.core.machine_rows import GroupWrites, Writes


def next_writes(machine: Machine, groups: dict[str, GroupWrites], term: int = 1) -> bytes:
    """Return the payload of a ``MACHINE_WRITES`` entry of ``term`` that takes effect on ``machine``."""
    last = machine.custom.last
    return msgspec.msgpack.encode(Writes((term, last[1] + 1), last, machine.auth.active_revision, groups))
