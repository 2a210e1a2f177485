"""Detect nondeterministic state machine commands by replaying a run's log in two other interpreters.

The replay processes differ in everything that a command must not depend on: set order, the clock, randomness,
and state outside its fields. If their results differ, more processes that each vary one factor identify the
cause. Replay processes are reused across runs and exit with this process.
"""

from __future__ import annotations

import atexit
import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from functools import cache
from inspect import getsourcefile
from typing import Final, NamedTuple

from tercet.core.auth.commands import AS_USER, unwrap
from tercet.core.command import HEADER, Command
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, Entry, EntryKind
from tercet.core.statemachine.batch import calls_in
from tercet.core.statemachine.definition import Definition
from tercet.core.wire.proto import machines_pb2 as rpc

from .replay_process import ClassRef, EntryEffect, Task, receive, send

__all__ = ["CommittedLog", "find_nondeterminism"]


class _Conditions(NamedTuple):
    hash_seed: int = 1
    clock: float = 1.6e9
    twice: bool = False
    number: int = 0  # distinguishes otherwise identical replay processes


_BASELINE: Final = _Conditions()
_PERTURBED: Final = _Conditions(hash_seed=2, clock=1.7e9 + 0.123, twice=True)
#: Possible causes of nondeterminism, most general first.
_CAUSES: Final = (
    (_Conditions(number=1), "it uses randomness or external input"),
    (_Conditions(clock=_PERTURBED.clock), "it reads the clock"),
    (_Conditions(twice=True), "it stores state outside its fields"),
    (_Conditions(hash_seed=2), "it depends on set order or on hash()"),
)
#: Commands that cannot affect user state machines, which the replay skips.
_SKIPPED: Final = frozenset({
    Command.PUT, Command.DELETE_RANGE, Command.TXN, Command.COMPACTION, Command.LEASE_GRANT,
    Command.LEASE_REVOKE, Command.LEASE_CHECKPOINT, Command.LEASE_EXPIRE, Command.V2_WRITE, Command.V2_EXPIRE,
    Command.CAPTURE_STATE,
})  # fmt: skip


class CommittedLog:
    """A ``cluster.StepListener`` that collects the committed entries of a simulated cluster."""

    def __init__(self) -> None:
        self._entries: dict[int, Entry] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if isinstance(effects, Effects):
            for entry in effects.committed:
                self._entries.setdefault(entry.index, entry)

    def entries(self) -> list[Entry]:
        """Return the contiguous entries starting at index 1."""
        found: list[Entry] = []
        while (entry := self._entries.get(len(found) + 1)) is not None:
            found.append(entry)
        return found


def find_nondeterminism(machines: Sequence[Definition], entries: Sequence[Entry]) -> str:
    """Describe the first nondeterministic command and its cause, or return "" if there is none.

    The check is skipped if a class is defined inside a function, because a replay process cannot import it.
    """
    classes = tuple(_class_ref(one) for one in machines if "<locals>" not in one.machine.__qualname__)
    if len(classes) < len(machines) or not any(_calls_in(entry) for entry in entries):
        return ""
    entries = [
        Entry(entry.term, entry.index, b"") if entry.data and entry.data[0] in _SKIPPED else entry
        for entry in entries
    ]
    baseline = _replay_process(_BASELINE, classes).apply(entries)
    index = _first_difference(baseline, _replay_process(_PERTURBED, classes).apply(entries))
    if index is None:
        return ""
    why = next(
        (
            text for conditions, text in _CAUSES
            if _first_difference(baseline, _replay_process(conditions, classes).apply(entries)) is not None
        ),
        "it depends on a combination of factors",
    )  # fmt: skip
    runs = _calls_in(next(entry for entry in entries if entry.index == index))
    calls = {f"{run.machine}.{run.method}": run.arguments[0] or "[]" for run in runs}
    what = " or ".join(f"{name} with {arguments}" for name, arguments in calls.items()) or "an upgrade"
    return (
        f"{what} (entry {index}) is not deterministic: {why}. A command may use only its arguments and "
        "fields; have the caller pass in any other input"
    )


def _class_ref(definition: Definition) -> ClassRef:
    machine = definition.machine
    return ClassRef(machine.__module__, getsourcefile(machine) or "", machine.__qualname__)


def _calls_in(entry: Entry) -> Sequence[rpc.Calls]:
    if entry.kind != EntryKind.NORMAL or len(entry.data) < HEADER.size:
        return []
    kind, payload = entry.data[0], entry.data[HEADER.size :]
    if kind == AS_USER:
        _, kind, payload = unwrap(payload)
    return calls_in(rpc.CallRequest.FromString(payload)) if kind == Command.MACHINE_CALL else []


def _first_difference(one: Iterable[EntryEffect], other: Iterable[EntryEffect]) -> int | None:
    """Return the index of the first entry whose results differ, or None."""
    ours, theirs = {effect[0]: effect for effect in one}, {effect[0]: effect for effect in other}
    return min((index for index in ours | theirs if ours.get(index) != theirs.get(index)), default=None)


class _ReplayProcess:
    """A handle to a ``replay_process`` subprocess."""

    def __init__(self, conditions: _Conditions, classes: tuple[ClassRef, ...]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tercet.sim.checkers.replay_process"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONHASHSEED": str(conditions.hash_seed)},
        )  # fmt: skip
        path = [os.getcwd(), *(directory for directory in sys.path if directory)]
        self._send(Task(path, list(classes), conditions.clock, conditions.twice))

    def _send(self, value: object) -> None:
        assert self._process.stdin is not None
        send(self._process.stdin, value)

    def close(self) -> None:
        """Close the subprocess's input and wait for it to exit."""
        self._process.communicate()

    def apply(self, entries: Sequence[Entry]) -> list[EntryEffect]:
        """Apply the entries and return their effects on user state machines."""
        self._send(entries)
        assert self._process.stdout is not None
        found: list[EntryEffect] | None = receive(self._process.stdout, list[EntryEffect])
        if found is None:
            raise RuntimeError(f"the replay process exited with status {self._process.wait()}; see above")
        return found


@cache
def _replay_process(conditions: _Conditions, classes: tuple[ClassRef, ...]) -> _ReplayProcess:
    process = _ReplayProcess(conditions, classes)
    atexit.register(process.close)
    return process
