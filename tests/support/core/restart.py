"""Restart a state machine without a backend."""

from __future__ import annotations

from tercet.core.machine import Machine


def restarted(machine: Machine, without: str = "") -> Machine:
    """Load the rows that ``machine`` writes to its backend, except those of the bucket ``without``.

    This takes the pending rows. The result lacks any that were taken before, but has all keys.
    """
    loaded = Machine()
    rows = sorted(machine.take_changes().items())
    for bucket, load in loaded.loaders().items():
        for (found, key), value in rows:
            if found == bucket != without and value is not None:
                load(key, value)
    loaded.load_records(machine.revision, machine.store.compacted, machine.store.records())
    loaded.applied_index = machine.applied_index
    loaded.applied_term = machine.applied_term
    return loaded
