"""The response body of an applied entry, as the member with the waiting client would encode it."""

from __future__ import annotations

from tercet.core.machine import ApplyResult, Machine
from tercet.core.mvcc.incremental import finish


def body_of(machine: Machine, outcome: ApplyResult) -> bytes:
    """Return the whole body of an entry that ``machine`` has applied."""
    if outcome.references is None:
        return outcome.body + b"".join(outcome.parts)
    return b"".join(finish(machine.encode_response(outcome.references)))
