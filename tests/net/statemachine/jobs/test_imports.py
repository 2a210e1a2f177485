"""A job table that an import brings from a cluster with another time, or from an earlier build."""

from __future__ import annotations

from math import inf
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import tercet
from tercet.core.auth.values import Identity
from tercet.core.group import Group
from tercet.core.machine_rows import Fence
from tercet.core.wire.proto.machines_pb2 import MachineRow, ManageRequest, ManageResponse
from tercet.net.statemachine.calls.requests import ATTEMPT_PREFIX, Action, Calls, Options, Request
from tercet.net.statemachine.errors import NOT_HELD, Failure
from tercet.net.statemachine.evaluator.batch import Progress
from tercet.net.statemachine.evolution.conversion import stamp_prefix
from tercet.net.statemachine.evolution.schema import Schema
from tercet.net.statemachine.jobs.stored import imported_table_row, stored_job_tables
from tercet.net.statemachine.rows.layout import SCHEMAS, stored_time

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import advance, join, queue_with, stored
from tests.support.net.statemachine.jobs import Queue


def imported(source: Harness, shift: float = 0) -> Harness:
    """Return a leader that has imported the tables of another, and has evaluated nothing since.

    Args:
        shift: The seconds by which an operator has set back the time of the source.
    """
    leader = Harness(source.definition.machine)
    leader.time = source.time - shift
    rows = [
        MachineRow(group=group.removeprefix("queue"), key=key, value=value)
        for group, rows in source.state().items()
        if group.startswith("queue.")
        for key, value in rows.items()
    ]
    schema = source.member.custom.groups[SCHEMAS][b"queue"]
    request = ManageRequest(
        kind="IMPORT", id=1, machine="queue", schema=schema, row_count=len(rows), rows=rows
    )
    request.time_shift = shift
    request.is_last = True
    for _ in range(5):
        progress = Progress(
            Request(Identity("", 0), [], 0, action=Action.MANAGE, message=request.SerializeToString())
        )
        leader.run(progress)
        leader.restart()
        [[outcome]] = progress.outcomes
        assert not isinstance(outcome, Failure), outcome
        if ManageResponse.FromString(outcome).is_done:
            return leader
    raise AssertionError("the import has not ended")


def first_call(leader: Harness, method: str, arguments: str, held: Fence | None = None) -> Any:
    """Make a call in the next entry, and so before the first dispatch."""
    progress = Progress(
        Request(Identity("", 0), [Calls("queue", method, [arguments], options=[Options(held=held)])], 0)
    )
    leader.run(progress)
    return progress.outcomes[0][0]


@pytest.mark.parametrize("first_step", ["leave", "held"])
def test_imported_worker_counts_as_lost(first_step: str) -> None:
    source = Harness(Queue)
    join(source)
    source.call("add", [1, 2])
    [(worker, token)] = stored(source).attempts
    leader = imported(source)
    assert stored(leader).status(2, leader.evaluator.time).waits_for == "worker"
    if first_step == "leave":
        first_call(leader, "jobs.report", "[1, 1, [], true]")
    else:
        assert first_call(leader, "cancel", "[1]", Fence(ATTEMPT_PREFIX + b"jobs", token, worker)) == NOT_HELD
    status = stored(leader).status(1, leader.evaluator.time)
    assert (status.state, status.attempts, len(stored(leader).workers)) == ("scheduled", 1, 0)


@pytest.mark.parametrize("shift", [-300, 300])
def test_times_keep_their_unix_time(shift: float) -> None:
    source = Harness(queue_with(rate=0.1))
    join(source)
    source.call("add", [1, 2, 3])
    source.call("add", [4], "", 0, 60)
    source.call("cancel", 1)
    [(_, old_token)] = stored(source).attempts
    leader = imported(source, shift)
    start = leader.time

    def status(key: int) -> tercet.JobStatus:
        return stored(leader).status(key, stored_time(leader.member.custom.groups))

    assert (stored(leader).oldest_ready_since(), status(4).since) == (start, start + 60)
    advance(leader, 5)
    join(leader, worker=2)
    assert (status(2).waits_for, leader.evaluator.next_due) == ("rate", start + 10)
    advance(leader, 5)
    assert (status(2).state, stored(leader).oldest_running_since()) == ("running", start + 10)
    [(_, token)] = stored(leader).attempts
    assert token > max(old_token, start * 1e6)
    leader.call("cancel", 2)
    advance(leader, 10)
    assert status(3).waits_for == "slot"
    assert [attempt.since for attempt in stored(leader).oldest_cancelled(1)] == [start + 10]


def test_second_import_adds_its_shift() -> None:
    source = Harness(Queue)
    source.call("add", [1], "", 0, 60)
    leader = imported(imported(source, 100), 200)
    assert stored(leader).status(1, leader.evaluator.time).since == 1060 - 300


@pytest.mark.parametrize(
    ("part", "key", "value", "shift"),
    [
        *((part, b"", b"\x01", 0) for part in ("jobs", "workers", "groups", "header", "header~2")),
        ("header", b"", b"\x90", inf),
        ("attempts", b"", b"", 0),
    ],
)
def test_malformed_row_is_rejected_only_in_a_job_table(
    part: str, key: bytes, value: bytes, shift: float
) -> None:
    with pytest.raises((msgspec.MsgspecError, ValueError, LookupError)):
        imported_table_row(f".jobs:{part}", key, value, shift)
    assert imported_table_row(f".{part}", key, value, shift) == value


@pytest.mark.parametrize(
    ("part", "is_readable"), [("awaited", True), ("attempt_values", True), ("ready", False)]
)
def test_operator_reads_a_table_that_lacks_only_later_parts(part: str, is_readable: bool) -> None:
    class Two(Queue, name="queue"):
        more: tercet.JobTable[int, str]

    leader = Harness(Two)
    leader.call("add", [1], "", 0, 0, "g")
    groups = leader.member.custom.groups
    schema = msgspec.msgpack.decode(groups[SCHEMAS][b"queue"], type=Schema)
    parts = {name: stored for name, stored in schema.stored.items() if name != f"jobs:{part}"}
    schemas = Group()
    schemas[b"queue"] = msgspec.msgpack.encode(replace(schema, stored=parts))
    tables = stored_job_tables({**groups, SCHEMAS: schemas}, "queue")
    assert sorted(tables) == (["jobs", "more"] if is_readable else ["more"])
    if is_readable:
        assert (list(tables["jobs"].keys_in("ready")), len(getattr(tables["jobs"], part))) == ([1], 0)
    assert stored_job_tables(groups, "unknown") == {}


def test_operator_reads_imported_rows_that_an_earlier_build_has_stamped() -> None:
    leader = Harness(Queue)
    join(leader, slots=7)
    groups = leader.member.custom.groups
    schema = msgspec.msgpack.decode(groups[SCHEMAS][b"queue"], type=Schema)
    schema.stored["jobs:workers"] = replace(schema.stored["jobs:workers"], stamp=1)
    [(key, row)] = groups["queue.jobs:workers"].items()
    schemas = Group()
    schemas[b"queue"] = msgspec.msgpack.encode(schema)
    workers = Group()
    workers[key] = imported_table_row(".jobs:workers", key, stamp_prefix(1) + row, 0)
    assert workers[key].startswith(stamp_prefix(1))
    assert stored_job_tables({SCHEMAS: schemas, "queue.jobs:workers": workers}, "queue")["jobs"].slots() == 7
