"""The v2 store: write semantics, indexes and persistence."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from tercet.core.command import Command, encode_command
from tercet.core.machine import ApplyResult, Machine
from tercet.core.raft.types import Entry
from tercet.core.v2.errors import Reason, V2Error
from tercet.core.v2.responses import event_json
from tercet.core.v2.store import EVENTS_KEPT
from tercet.core.v2.timestamps import SECOND, format_timestamp, parse_timestamp
from tercet.core.v2.values import Expiry, Write, seconds_left
from tercet.sim.checkers.state_dump import dump

NOW = 1_800_000_000 * SECOND


def send(machine: Machine, kind: Command, request: msgspec.Struct) -> ApplyResult:
    data = encode_command(kind, 1, 1, msgspec.msgpack.encode(request))
    return machine.apply(Entry(1, machine.applied_index + 1, data))


def write(machine: Machine, method: str, path: str, **rest: Any) -> str:
    """Apply a write and return its response, or its error code and cause."""
    outcome = send(machine, Command.V2_WRITE, Write(method=method, path=path, **{"now": NOW, **rest}))
    if outcome.error is not None:
        assert isinstance(outcome.error, V2Error) and outcome.error.index == machine.v2.index
        return f"{outcome.error.reason} {outcome.error.cause}"
    return event_json(machine.v2.events[-1]).decode()


def test_set_resets_created_index_and_update_keeps_it() -> None:
    machine = Machine()
    write(machine, "PUT", "/a", value="1")
    assert '"modifiedIndex":2,"createdIndex":2}' in write(machine, "PUT", "/a", value="2")
    updated = write(machine, "PUT", "/a", value="3", prev_exist=True)
    assert updated == (
        '{"action":"update","node":{"key":"/a","value":"3","modifiedIndex":3,"createdIndex":2},'
        '"prevNode":{"key":"/a","value":"2","modifiedIndex":2,"createdIndex":2}}\n'
    )


@pytest.mark.parametrize(("requested", "rejection"), [
    ({"method": "PUT", "path": "/"}, "107 /"),
    ({"method": "DELETE", "path": "/no"}, "100 /no"),
    ({"method": "DELETE", "path": "/no/where"}, "100 /no"),
    ({"method": "PUT", "path": "/d"}, "102 /d"),
    ({"method": "PUT", "path": "/d/f/x/y"}, "104 /d/f"),
    ({"method": "POST", "path": "/d/f"}, "104 /d/f"),
    ({"method": "PUT", "path": "/d/f", "prev_exist": False}, "105 /d/f"),
    ({"method": "PUT", "path": "/d/f", "prev_value": "x", "prev_index": 9}, "101 [x != 1] [9 != 1]"),
    ({"method": "DELETE", "path": "/d"}, "102 /d"),
    ({"method": "DELETE", "path": "/d", "dir": True}, "108 /d"),
    ({"method": "PUT", "path": "/d", "value": "1", "prev_exist": True}, "102 /d"),
])  # fmt: skip
def test_rejected_write_changes_nothing(requested: dict[str, Any], rejection: str) -> None:
    machine = Machine()
    write(machine, "PUT", "/d/f", value="1")
    before = dump(machine.v2)
    assert write(machine, **requested) == rejection
    assert dump(machine.v2) == before


def test_expiry_skips_refreshed_and_missing_nodes() -> None:
    machine = Machine()
    write(machine, "PUT", "/a", ttl=5)
    write(machine, "PUT", "/b", ttl=5)
    write(machine, "PUT", "/b", ttl=9, refresh=True)
    end = NOW + 5 * SECOND
    send(machine, Command.V2_EXPIRE, Expiry(end, (("/a", end), ("/b", end), ("/c", end))))
    assert list(machine.v2.tree.nodes) == ["/", "/b"]
    assert machine.v2.events[-1].action == "expire" and machine.v2.index == 4


def test_cluster_version_entry_advances_index() -> None:
    machine = Machine()
    machine.apply(Entry(1, 1, encode_command(Command.CLUSTER_VERSION, 0, 0, b"")))
    assert machine.v2.index == 1


def test_store_is_equal_after_loading_rows_or_snapshot() -> None:
    machine, rows = Machine(), dict[tuple[str, bytes], bytes | None]()
    for number in range(EVENTS_KEPT + 20):
        write(machine, "PUT", f"/many/{number % 7}", value=str(number), ttl=number % 3 or None)
        if number % 300 == 0:
            write(machine, "DELETE", "/many", recursive=True)
            write(machine, "PUT", "/many/3", value="back")
            rows |= machine.take_changes()
    write(machine, "PUT", "/" + "long" * 200, value="x")
    rows |= machine.take_changes()
    again = Machine()
    for (bucket, key), value in rows.items():
        if value is not None:
            again.loaders()[bucket](key, value)
    again.load_records(1, -1, ())
    again.applied_index, again.applied_term = machine.applied_index, machine.applied_term
    assert dump(again) == dump(machine)
    assert list(again.v2.take_rows()) == []


def test_history_covers_1000_indexes() -> None:
    machine = Machine()
    for number in range(EVENTS_KEPT + 1):
        write(machine, "PUT", "/a", value=str(number))
    store = machine.v2
    assert [event.node.modified for event in store.events_from(EVENTS_KEPT)] == [1000, 1001]
    with pytest.raises(V2Error) as refused:
        store.events_from(1)
    assert (refused.value.reason, refused.value.index) == (Reason.EVENT_INDEX_CLEARED, 1001)
    assert refused.value.cause == "the requested history has been cleared [2/1]"


@pytest.mark.parametrize(("moment", "text"), [
    (0, "1970-01-01T00:00:00Z"),
    (1_798_000_000_120_000_000, "2026-12-23T04:26:40.12Z"),
    (951_782_400 * SECOND + 1, "2000-02-29T00:00:00.000000001Z"),
    (-1, "1969-12-31T23:59:59.999999999Z"),
    (253_402_300_799 * SECOND, "9999-12-31T23:59:59Z"),
])  # fmt: skip
def test_timestamps_match_go_format(moment: int, text: str) -> None:
    assert format_timestamp(moment) == text
    assert parse_timestamp(text) == moment


def test_timestamp_parsing_handles_offsets_and_rejects_garbage() -> None:
    assert format_timestamp(parse_timestamp("2026-01-01T01:30:00.5+02:00")) == "2025-12-31T23:30:00.5Z"
    with pytest.raises(ValueError, match="invalid timestamp"):
        parse_timestamp("yesterday")


def test_remaining_ttl_rounds_up() -> None:
    ends = (1, SECOND, SECOND + 1, 0, -1, -SECOND - 1)
    assert [seconds_left(end, 0) for end in ends] == [1, 1, 2, 0, 0, -1]
