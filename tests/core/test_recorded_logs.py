"""Replay the recorded logs of apply versions: results and state must never change.

``recorded_logs/vN.jsonl`` has one line per entry, with its bytes, its result and a hash of each component of
the state after it. The last line is the final state. ``pytest --rewrite`` creates a missing file, and never
overwrites one.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tercet.core.apply_version import SUPPORTED
from tercet.core.auth.commands import AUTH_COMMANDS, unwrap
from tercet.core.command import HEADER, Handled
from tercet.core.machine import KNOWN_COMMANDS, Command, Machine
from tercet.core.machine_rows import decode_writes
from tercet.core.raft.types import Entry, EntryKind, decode_conf_change
from tercet.core.rpc_errors import RpcError
from tercet.core.v2.errors import V2Error

from tests.support.core.applied_body import body_of
from tests.support.core.recorded_workload import entries

DIRECTORY = Path(__file__).with_name("recorded_logs")
#: The oldest version, that of b087b62d, and all later ones. Entries do the same from 4 to 10.
VERSIONS = (SUPPORTED[0], *range(10, SUPPORTED.stop))
NAMES = {one.value: one.name for one in Command} | {number: name for name, number in AUTH_COMMANDS.items()}
ADVICE = """
Members that run this build would diverge from members that run an earlier one. Do not edit or re-record the
log. Keep the old behavior for this apply version and make the change in a new one: see "Change what a log
entry does" in CONTRIBUTING.md."""


class Step(msgspec.Struct, omit_defaults=True):
    """One line of a recorded log."""

    command: str
    entry: Entry
    revision: int
    v2_index: int
    changed: dict[str, str]  # the new hash of each component of the state that the entry changed
    error: str = ""  # the code only, because messages may be reworded
    response: bytes = b""
    events: list[Any] = []


class Replayed(Machine):
    """A machine that remembers the order in which rows were inserted, because the logs list them in it.

    That order is not replicated state: a group is ordered by key.
    """

    def __init__(self) -> None:
        super().__init__()
        self._inserted: dict[str, dict[bytes, None]] = {}

    def _machine_writes(self, payload: bytes) -> Handled:
        handled = super()._machine_writes(payload)
        for name, writes in decode_writes(payload).groups.items():
            kept = [] if writes.clear else self._inserted.get(name, {})
            self._inserted[name] = dict.fromkeys(
                [*(one for one in kept if one not in writes.delete), *writes.put]
            )
        return handled

    def rows_of(self, name: str) -> list[tuple[bytes, bytes]]:
        """Return all rows that a group has."""
        positions = {key: number for number, key in enumerate(self._inserted.get(name, ()))}
        return sorted(self.custom.groups[name].items(), key=lambda row: positions.get(row[0], -1))


def state_of(machine: Replayed) -> dict[str, Any]:
    """Return the replicated state by component, as JSON values."""
    store, v2 = machine.store, machine.v2
    records = sorted(store.records(), key=lambda record: (record.mod_revision, record.sub))
    state = {
        "keys": [store.compacted, [store.data_of_all([record])[0] for record in records]],
        "leases": sorted((one.id, one.ttl, one.remaining, sorted(one.keys)) for one in machine.lessor),
        "alarms": machine.alarms,
        "versions": [machine.cluster_version, machine.downgrade, machine.apply_version.active],
        "members": machine.members.dump(),
        "incarnation": machine.incarnation,
        "auth": machine.auth.rows(),
        "v2": [[tree.nodes[path] for path in sorted(tree.nodes)] for tree in (v2.tree, v2.secrets)],
        "machines": {name: machine.rows_of(name) for name in sorted(machine.custom.groups)},
    }
    if machine.members.removal_reasons:
        state["removal reasons"] = sorted(machine.members.removal_reasons.items())
    return dict(msgspec.json.decode(msgspec.json.encode(state)))


def hashes_of(machine: Replayed) -> dict[str, str]:
    state = state_of(machine)
    return {name: blake2b(msgspec.json.encode(state[name]), digest_size=4).hexdigest() for name in state}


def command_of(entry: Entry) -> str:
    data = decode_conf_change(entry.data).context if entry.kind == EntryKind.CONF_CHANGE else entry.data
    if not data:
        return "no-op"
    return NAMES[unwrap(data[HEADER.size :])[1] if data[0] == Command.AS_USER else data[0]]


def code_of(error: RpcError | None) -> str:
    if isinstance(error, V2Error):
        return f"v2 error {error.reason:d}"
    return "" if error is None else error.code.name


def step(machine: Replayed, entry: Entry) -> bytes:
    """Apply an entry and return its line."""
    before = hashes_of(machine)
    outcome = machine.apply(entry)
    v2_events = list(machine.v2.unpublished)
    machine.v2.unpublished.clear()
    return msgspec.json.encode(
        Step(
            command_of(entry), entry, outcome.revision, machine.v2.index,
            {name: found for name, found in hashes_of(machine).items() if found != before.get(name)},
            code_of(outcome.error),
            body_of(machine, outcome),
            [event.record.data for event in outcome.events] + v2_events,
        )
    )  # fmt: skip


def record(version: int) -> Iterator[bytes]:
    machine = Replayed()
    for entry in entries(machine, version):
        yield step(machine, entry)
    yield msgspec.json.encode(state_of(machine))


@pytest.fixture(params=VERSIONS)
def recorded(request: pytest.FixtureRequest) -> tuple[int, list[bytes]]:
    """An apply version and the lines of its log."""
    path = DIRECTORY / f"v{request.param}.jsonl"
    if not path.exists():
        if not request.config.getoption("--rewrite", default=False):
            pytest.fail(f"{path.name} is missing: run pytest tests/core/test_recorded_logs.py --rewrite")
        path.write_bytes(b"\n".join(record(request.param)) + b"\n")
    return request.param, path.read_bytes().splitlines()


def test_replay_gives_the_recorded_results_and_state(recorded: tuple[int, list[bytes]]) -> None:
    version, (*lines, final) = recorded
    machine = Replayed()
    for line in lines:
        expected = msgspec.json.decode(line, type=Step)
        found = msgspec.json.decode(step(machine, expected.entry), type=Step)
        where = f"entry {expected.entry.index} ({expected.command}) under apply version {version}"
        assert found == expected, f"The effect of {where} has changed.{ADVICE}"
    assert state_of(machine) == msgspec.json.decode(final), f"The final state has changed.{ADVICE}"
    assert machine.apply_version.active == version


def test_every_command_of_the_version_succeeds_in_its_log(recorded: tuple[int, list[bytes]]) -> None:
    version, (*lines, _) = recorded
    machine = Replayed()
    machine.apply_version.adopt(version, "the test")
    steps = [msgspec.json.decode(line, type=Step) for line in lines]
    succeeded = {one.command for one in steps if not one.error}
    missing = {NAMES[kind] for kind in KNOWN_COMMANDS if machine.apply_version.allows(kind)} - succeeded
    assert not missing, "introduce these commands in a new apply version and add them to recorded_workload.py"
