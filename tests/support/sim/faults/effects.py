"""The coverage mark that each fault must cause in a running cluster."""

from __future__ import annotations

from tercet.sim.faults.catalog import Fault

#: By kind: the expected coverage mark, its minimum count, and any additional faults needed.
EFFECTS: dict[str, tuple[str, int, tuple[Fault, ...]]] = {
    "duplicate": ("wire.repeated", 1, ()),
    "reorder": ("wire.delayed", 1, ()),
    "corrupt": ("wire.damaged", 1, ()),
    "no-appends": ("wire.withheld", 1, ()),
    "no-responses": ("wire.withheld", 1, ()),
    "no-heartbeats": ("wire.withheld", 1, ()),
    "no-votes": ("wire.withheld", 1, (Fault(300, "kill", 900, ("n1",)), Fault(1500, "kill", 900, ("n3",)))),
    "no-reads": ("wire.withheld", 1, ()),
    "black-hole": ("snapshot installed", 1, ()),
    "cut-snapshot": ("wire.cut-snapshot", 1, ()),
    "fault-at-rare-point": ("fault-at-rare-point", 1, ()),
    "stall-after-fsync": ("stalled", 10, ()),
    "stall-after-apply": ("stalled", 10, ()),
    "torn-write": ("disk.torn", 1, ()),
    "disk-full": ("disk.full", 1, ()),
    "disk-errors": ("disk.error", 1, ()),
    "misread": ("disk.misread", 1, ()),
    "wipe": ("disk.wiped", 1, ()),
    "rot": ("disk.corrupted", 1, ()),
    "old-sector": ("disk.corrupted", 1, ()),
    "cut-tail": ("disk.wiped", 1, ()),  # a member that cannot skip the damage gets a new disk
    "forgetful-disk": ("disk.wiped", 1, ()),
    "rolling-restart": ("start.counted", 6, ()),
}
