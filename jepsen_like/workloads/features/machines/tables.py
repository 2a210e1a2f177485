"""Differential test of tables and fields: each program of ``Ledger`` also runs on plain dicts.

Every result lists the commands that the cluster has applied before it. The model replays them, so concurrent
calls, unknown outcomes and restarts of the client do not end the comparison.

A program is a random sequence of operations that a seed determines. It returns observations, which are short
texts about what it has read. The ``Report`` of a call has these, and the seeds of the earlier commands from
the position ``since`` on. A position is a number of applied commands.
"""

from __future__ import annotations

import pickle
from functools import partial
from typing import Any, Final

from msgspec import json

from tercet.core.rpc_errors import RpcError
from tercet.net.statemachine.definition import definition_of

from ...workload import feature_workload
from ..base import FeatureClient
from .exactly_once import Meter, run_exactly_once
from .ledger import KEYS, MISTAKES, NOTES, Ledger, Report, RolledBack, contents, plain_state, run_program
from .requests import call, inspect_all, unique_number, weighted_choice

__all__ = ["run_machines"]

#: Calls without a delay share a batch. The others meet entries that are in flight.
_DELAYS: Final = (0.0, 0.0, 0.0, 0.0, 0.001, 0.004)


@feature_workload(
    "machines",
    checks="state machine semantics",
    pause_ms=800,
    summary=(
        "Concurrent commands on tables with every key type return the same results as on plain dicts, and "
        "`Inspect` shows the same items. Includes `exactly-once`."
    ),
    options={"machines": (definition_of(Ledger), definition_of(Meter))},
    knobs={
        "core.group.NODE_MAX": (3, 4, 8),
        # With the usual small values, one program fills an entry, and the writes of two are never merged.
        "net.statemachine.evaluator.ENTRY_BYTES": (300, 5_000, 256 << 10, 256 << 10),
    },
)
async def run_machines(feature: FeatureClient) -> None:
    """Run concurrent programs, next to an iteration of the ``exactly-once`` workload."""
    # The model lasts for the whole run, even if this client is restarted.
    model: _Model = feature.recorder.shared.setdefault("g/machines/ledger", _Model())

    async def run_batches() -> None:
        for _ in range(2):  # the second batch changes items that are already stored
            command_count = feature.rng.randrange(2, 8)
            commands = [partial(model.call_random_command, feature) for _ in range(command_count)]
            await feature.concurrently(*commands)

    try:
        await feature.concurrently(partial(run_exactly_once, feature), run_batches)
        if feature.rng.random() < 0.35:
            await model.inspect(feature)
    finally:
        # The next iteration begins by comparing the whole state, even if an unknown outcome has ended this
        # one.
        feature.deferred_check = partial(model.read, feature)


class _Model:
    """The commands that are known to be applied, in order, and the state before and after each."""

    def __init__(self) -> None:
        self.seeds: list[int] = []  # of the applied commands; a seed identifies a command and its program
        self.states = [pickle.dumps(plain_state())]  # ``states[n]`` is the pickled state after n commands
        self.pending: set[int] = set()  # the seeds of the commands that may still be applied

    async def call_random_command(self, feature: FeatureClient) -> None:
        """Call a command with a new program. Afterwards it commits, rolls back, or makes a mistake."""
        rng = feature.rng
        await feature.clock.sleep(rng.choice(_DELAYS))
        seed = unique_number(feature)
        mistake = rng.choice(list(MISTAKES))
        match weighted_choice(rng, {"commit": 7, "roll back": 1, "mistake": 2}):
            case "commit":
                await self._check_commit(feature, seed)
            case "roll back":
                await self._check_rollback(feature, seed)
            case "mistake":
                await self._check_mistake(feature, seed, mistake)

    async def _check_commit(self, feature: FeatureClient, seed: int) -> None:
        """Run a program whose writes are kept, compare its observations, and apply it to the model."""
        since = len(self.seeds)
        self.pending.add(seed)
        attempt = partial(_call_ledger, feature, seed, since, ending="commit")
        report = await feature.expect_ok("run", attempt, key="commit", value=seed)
        position = self._catch_up(feature, since, report)
        _compare(feature, report, expected=run_program(self._state_at(position), seed))
        self._record_applied(feature, position, seed)

    async def _check_rollback(self, feature: FeatureClient, seed: int) -> None:
        """Run a program whose writes are discarded, and compare its observations."""
        since = len(self.seeds)
        attempt = partial(_call_ledger, feature, seed, since, ending="roll back")
        report = await feature.expect_ok("run", attempt, key="roll back", value=seed)
        position = self._catch_up(feature, since, report)
        _compare(feature, report, expected=run_program(self._state_at(position), seed))

    async def _check_mistake(self, feature: FeatureClient, seed: int, mistake: str) -> None:
        """Check that a command fails if it makes one of the ``MISTAKES`` after its program."""
        attempt = partial(_call_ledger, feature, seed, since=len(self.seeds), ending=mistake)
        outcome = await feature.request("run", attempt, key=mistake, value=seed)
        feature.check(isinstance(outcome, RpcError), f"a command succeeded despite its mistake: {mistake}")

    async def read(self, feature: FeatureClient) -> None:
        """Compare the whole state, and the observations of a query's program, with the model."""
        seed = unique_number(feature)
        since = len(self.seeds)
        report = await call(feature, Ledger.read, seed, since)
        position = self._catch_up(feature, since, report)
        state = self._state_at(position)
        expected = contents(state)
        expected += run_program(state, seed)
        _compare(feature, report, expected)

    async def inspect(self, feature: FeatureClient) -> None:
        """Compare what ``Inspect`` shows of the fields and of one random table with the model."""
        table = feature.rng.choice(list(KEYS))
        command_count = len(self.seeds)
        state = self._state_at(command_count)
        expected_items = sorted(getattr(state, table).items())
        fields = await inspect_all(feature, "fields", limit=6, machine="ledger")
        page_size = len(expected_items) // 2 + 1  # for two pages
        items = await inspect_all(feature, "items", page_size, machine="ledger", field=table)
        if self.pending:
            await self.read(feature)  # finds out whether a pending command has been applied
        if len(self.seeds) != command_count:
            return  # a late command may have run between the pages
        _compare_fields(feature, fields, state)
        inspected_items = [[json.decode(item.key), json.decode(item.value)] for item in items]
        # The round trip through JSON turns tuples, bytes and dates into the forms that ``Inspect`` shows.
        expected_json = json.decode(json.encode(expected_items))
        feature.check_equal(f"the inspected items of {table}", inspected_items, expected_json)

    def _state_at(self, position: int) -> Any:
        """Return a copy of the state after the first ``position`` commands."""
        return pickle.loads(self.states[position])

    def _catch_up(self, feature: FeatureClient, since: int, report: Report) -> int:
        """Record the earlier commands that a report lists, and return the position after the last of them."""
        for position, seed in enumerate(report.seeds, since):
            self._record_applied(feature, position, seed)
        return since + len(report.seeds)

    def _record_applied(self, feature: FeatureClient, position: int, seed: int) -> None:
        """Record that the cluster has applied a command at a position. Earlier reports must agree."""
        is_new_position = position == len(self.seeds)
        if is_new_position:
            text = f"program {seed} was applied twice, or although it has failed"
            feature.check(seed in self.pending, text, violates="exactly-once")
            self.pending.remove(seed)
            state = self._state_at(position)
            run_program(state, seed)
            self.seeds.append(seed)
            self.states.append(pickle.dumps(state))
        feature.check_equal(f"the program at position {position}", seed, self.seeds[position])


async def _call_ledger(feature: FeatureClient, seed: int, since: int, ending: str) -> Report:
    """Call ``Ledger.run``, and return its report, even if the command has rolled back its writes."""
    try:
        return await feature.db.call(Ledger.run, seed, since, ending)
    except RolledBack as error:
        return error.report


def _compare_fields(feature: FeatureClient, fields: list[Any], state: Any) -> None:
    """Compare the length of each table and the value of ``note``, as ``Inspect`` shows them, with a state."""
    by_name = {field.name: field for field in fields}
    lengths = {name: field.item_count for name, field in by_name.items() if name in KEYS}
    expected_lengths = {name: len(getattr(state, name)) for name in KEYS}
    feature.check_equal("the inspected counts", lengths, expected_lengths)
    shown_note = by_name["note"].value
    # ``NOTES`` maps the text that ``Inspect`` shows to the value. An unknown text fails the comparison.
    note = NOTES.get(shown_note, shown_note)
    # Unlike ``==``, ``repr`` distinguishes 1, 1.0 and True.
    feature.check_equal("the inspected note", repr(note), repr(state.note))


def _compare(feature: FeatureClient, report: Report, expected: list[str]) -> None:
    """Check that a program has observed the same on the cluster as on the model."""
    for number, (on_cluster, on_model) in enumerate(zip(report.observed, expected, strict=False)):
        text = f"operation {number} of a program observed {on_cluster!r}, but {on_model!r} on plain dicts"
        feature.check(on_cluster == on_model, text, feature.last_call)
