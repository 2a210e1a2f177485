"""Members' logs, in the time of the run: objects on lines, as etcd and Tercet write them."""

from __future__ import annotations

from datetime import datetime

import msgspec

from tercet.sim.world.host import LogLine

__all__ = ["lines_of"]

_UNTOLD = ("level", "ts", "msg", "caller", "logger")


def lines_of(text: bytes, began: int) -> list[LogLine]:
    """The lines that say when they were written; ``began`` is the run's zero, in ns since 1970."""
    found: list[LogLine] = []
    for line in text.splitlines():
        try:
            fields = msgspec.json.decode(line, type=dict[str, object])
            when = datetime.fromisoformat(str(fields["ts"]))
        except (msgspec.MsgspecError, KeyError, ValueError):
            continue  # another program's, or the half of a line
        rest = {name: value for name, value in fields.items() if name not in _UNTOLD}
        time = round(when.timestamp() * 1e9) - began
        found.append((time, str(fields.get("level", "")), str(fields.get("msg", "")), rest))
    return found
