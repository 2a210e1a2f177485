"""Parse the JSON logs of etcd and Tercet members, with times relative to the start of a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

import msgspec

from tercet.sim.recording.timeline import ElectionEvent, RestartEvent, TimelineEvent
from tercet.sim.world.host import LogLine

_STANDARD_FIELDS = ("level", "ts", "msg", "caller", "logger")


def parse_log(text: bytes, began: int) -> list[LogLine]:
    """Return the log lines that have a timestamp. ``began`` is the start of the run, in ns since 1970."""
    log_lines: list[LogLine] = []
    for line in text.splitlines():
        try:
            fields = msgspec.json.decode(line, type=dict[str, object])
            when = datetime.fromisoformat(str(fields["ts"]))
        except (msgspec.MsgspecError, KeyError, ValueError):
            continue  # another format, or a truncated line
        extra_fields = {name: value for name, value in fields.items() if name not in _STANDARD_FIELDS}
        run_time_ns = round(when.timestamp() * 1e9) - began
        log_lines.append(
            (run_time_ns, str(fields.get("level", "")), str(fields.get("msg", "")), extra_fields)
        )
    return log_lines


def member_events(logs: Mapping[str, Sequence[LogLine]]) -> Iterator[TimelineEvent]:
    """Yield the elections and restarts that the fields of Tercet's log lines show, by member."""
    for name, lines in logs.items():
        for time, _, _, fields in lines:
            match fields:
                case {"role": "leader", "term": int(term)}:
                    yield ElectionEvent(at=time / 1e9, host=name, term=term)
                case {"fresh": False, "entries": int(entries)}:
                    yield RestartEvent(at=time / 1e9, host=name, entries=entries)
