"""Differential test of tables and fields: each program of ``Ledger`` also runs on plain dicts.

Every result lists the commands that the cluster has applied before it. The model replays them, so concurrent
calls, unknown outcomes and restarts of the client do not end the comparison.

A program is a random sequence of operations that a seed determines. It returns observations, which are short
texts about what it has read. The ``Report`` of a call has these, and the seeds of the earlier commands from
the position ``since`` on.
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
            commands = [partial(model.run, feature) for _ in range(command_count)]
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

    async def run(self, feature: FeatureClient) -> None:
        """Call one command, and check its outcome."""
        rng = feature.rng
        await feature.clock.sleep(rng.choice(_DELAYS))
        seed = unique_number(feature)
        since = len(self.seeds)  # the report lists the commands from this position on
        mistake = rng.choice(list(MISTAKES))
        # After its program, the command returns, raises ``RolledBack``, or makes a mistake that must fail it.
        # Only a command that returns may change the state.
        ending = weighted_choice(rng, {"commit": 7, "roll back": 1, mistake: 2})
        if ending == "commit":
            self.pending.add(seed)

        async def run() -> Any:
            try:
                return await feature.db.call(Ledger.run, seed, since, ending)
            except RolledBack as error:
                # The writes are discarded, but the observations can still be compared.
                return error.report

        if ending in MISTAKES:
            outcome = await feature.request("run", run, key=ending, value=seed)
            feature.check(isinstance(outcome, RpcError), f"a command succeeded despite its mistake: {ending}")
            return
        report = await feature.expect_ok("run", run, key=ending, value=seed)
        # Bring the model to the state in which the cluster has run this program, and run it there too.
        state_before = self._replay(feature, since, report.seeds)
        _compare(feature, report, run_program(state_before, seed))
        if ending == "commit":  # this command follows those in its report
            self._replay(feature, since + len(report.seeds), [seed])

    async def read(self, feature: FeatureClient) -> None:
        """Compare the whole state, and the observations of a query's program, with the model."""
        seed = unique_number(feature)
        since = len(self.seeds)
        report = await call(feature, Ledger.read, seed, since)
        state = self._replay(feature, since, report.seeds)
        expected = contents(state)
        expected += run_program(state, seed)
        _compare(feature, report, expected)

    async def inspect(self, feature: FeatureClient) -> None:
        """Compare what ``Inspect`` shows of the fields and of one random table with the model."""
        table = feature.rng.choice(list(KEYS))
        command_count = len(self.seeds)
        state = pickle.loads(self.states[command_count])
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

    def _replay(self, feature: FeatureClient, since: int, seeds: list[int]) -> Any:
        """Check that the cluster has applied the commands ``seeds`` from the position ``since`` on.

        Those that the model does not have yet must be pending, and are run on it.

        Returns:
            A copy of the state after the last of them.
        """
        for position, seed in enumerate(seeds, since):
            if position == len(self.seeds):
                # The model does not have this command yet. Any other one was already in an earlier report.
                text = f"program {seed} was applied twice, or although it has failed"
                feature.check(seed in self.pending, text, violates="exactly-once")
                self.pending.remove(seed)
                state = pickle.loads(self.states[-1])
                run_program(state, seed)
                self.seeds.append(seed)
                self.states.append(pickle.dumps(state))
            feature.check_equal(f"the program at position {position}", seed, self.seeds[position])
        return pickle.loads(self.states[since + len(seeds)])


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
