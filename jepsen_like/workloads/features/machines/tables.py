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
from itertools import zip_longest
from typing import Any, Final

from msgspec import json

from tercet.core.rpc_errors import RpcError
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.common.objects import ObjectId

from ...workload import feature_workload
from ..base import FeatureClient
from .exactly_once import Meter, run_exactly_once
from .ledger import (
    KEYS_BY_TABLE,
    MISTAKES,
    NOTES_BY_INSPECTED_TEXT,
    Ledger,
    Report,
    RolledBack,
    observe_state,
    plain_state,
    run_program,
)
from .requests import call, inspect_all_pages, unique_number, weighted_choice

#: Calls without a delay share a batch. The others arrive while that batch is being committed.
_CALL_DELAYS_SECONDS: Final = (0.0, 0.0, 0.0, 0.0, 0.001, 0.004)


@feature_workload(
    "machines",
    checks="state machine semantics",
    pause_ms=800,
    weight=3,
    needs_final=True,
    summary=(
        "Concurrent commands on tables with every key type return the same results as on plain dicts, and "
        "`Inspect` shows the same items. Includes `exactly-once`."
    ),
    options={"machines": (definition_of(Ledger), definition_of(Meter))},
    # Each run draws one of the listed values for each of these limits. A repeated value is more likely.
    knobs={
        # A table is stored in a tree. With small nodes, even a few rows need several levels.
        "rows.node_max": (3, 4, 8),
        # The leader merges the writes of several commands into one log entry of up to this size. The values
        # in ``sim.faults.knobs`` are so small that one program fills an entry, so this workload also draws
        # larger ones.
        "evaluator.entry_bytes": (300, 5_000, 256 << 10, 256 << 10),
    },
)
async def run_machines(feature: FeatureClient) -> None:
    """Call commands of ``Ledger`` that read and write its tables at random, and compare them with a model.

    The workload ``exactly-once`` runs concurrently to add load.
    """
    feature.involve(ObjectId.machine(Ledger.machine_name))
    # The model lasts for the whole run, even if this client is restarted.
    model: _LedgerModel = feature.recorder.shared.setdefault("g/machines/ledger", _LedgerModel())
    try:
        await feature.concurrently(
            partial(run_exactly_once, feature), partial(model.call_two_batches, feature)
        )
        if feature.rng.random() < 0.35:
            await model.compare_inspected_state(feature)
    finally:
        # The next iteration begins by comparing the whole state, even if this one has ended early.
        feature.deferred_check = partial(model.compare_queried_state, feature)


class _LedgerModel:
    """The commands that are known to be applied to ``Ledger``, in order, and the state after each.

    Each command has a unique seed. A call passes the position that this model has reached as ``since``, so
    its report tells the model in which state the call's own program has run.
    """

    def __init__(self) -> None:
        self.applied_seeds: list[int] = []  # in the order of the log
        self.pickled_states = [pickle.dumps(plain_state())]  # element n is the state after n commands
        self.pending_seeds: set[int] = set()  # of the commands that may still be applied

    async def call_two_batches(self, feature: FeatureClient) -> None:
        """Call two batches of concurrent commands. The second changes items that the first has stored.

        This tests that each command reads exactly what the commands applied before it have committed.
        """
        for _ in range(2):
            command_count = feature.rng.randrange(2, 8)
            commands = [partial(self._call_random_command, feature) for _ in range(command_count)]
            await feature.concurrently(*commands)

    async def _call_random_command(self, feature: FeatureClient) -> None:
        """Call a command that runs a new program, and then commits, rolls back, or makes a mistake."""
        rng = feature.rng
        await feature.clock.sleep(rng.choice(_CALL_DELAYS_SECONDS))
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
        """Run a command that commits, check that its reads agree with the model, and update the model.

        If the outcome is unknown, this raises and the seed stays pending, because it may still be applied.
        """
        self.pending_seeds.add(seed)
        position = await self._run_and_compare(feature, seed, ending="commit")
        self._record_applied(feature, position, seed)

    async def _check_rollback(self, feature: FeatureClient, seed: int) -> None:
        """Run the random reads and writes of ``seed`` in a command that then rolls back, and check the reads.

        The model discards the writes, so later comparisons fail if the cluster has kept any of them.
        """
        await self._run_and_compare(feature, seed, ending="roll back")

    async def _run_and_compare(self, feature: FeatureClient, seed: int, ending: str) -> int:
        """Run a program on the cluster, and check that it reads the same as on a copy of the model's state.

        Args:
            ending: The action of the command after the program, such as "commit" or "roll back".

        Returns:
            The number of commands that the cluster had applied before it ran the program.
        """
        # Concurrent commands may be applied before this one. So the command reports the seeds of all that
        # follow the ``since`` commands that the model knows, and the model replays them before comparing.
        since = len(self.applied_seeds)
        attempt = partial(_call_ledger, feature, seed, since, ending=ending)
        report = await feature.expect_ok("run", attempt, key=ending, value=seed)
        position = self._replay_earlier_commands(feature, since, report)
        expected = run_program(self._copy_of_state_at(position), seed)
        _compare_observations(feature, report, expected)
        return position

    async def _check_mistake(self, feature: FeatureClient, seed: int, mistake: str) -> None:
        """Check that a command fails if it makes one of the ``MISTAKES`` after its program."""
        attempt = partial(_call_ledger, feature, seed, since=len(self.applied_seeds), ending=mistake)
        outcome = await feature.request("run", attempt, key=mistake, value=seed)
        feature.check(isinstance(outcome, RpcError), f"a command succeeded despite its mistake: {mistake}")

    async def compare_queried_state(self, feature: FeatureClient) -> None:
        """Call a query that reads all fields and tables, and compare them with the model."""
        seed = unique_number(feature)
        # The model knows this many commands. The report lists the later ones, so that the model can catch up.
        since = len(self.applied_seeds)
        report = await call(feature, Ledger.read, seed, since)
        applied_count = self._replay_earlier_commands(feature, since, report)
        state = self._copy_of_state_at(applied_count)
        expected = observe_state(state)
        _compare_observations(feature, report, expected)

    async def compare_inspected_state(self, feature: FeatureClient) -> None:
        """Compare what ``Inspect`` shows of the fields and of one random table with the model."""
        table = feature.rng.choice(list(KEYS_BY_TABLE))
        position = len(self.applied_seeds)
        state = self._copy_of_state_at(position)
        expected_items = sorted(getattr(state, table).items())

        # Both page sizes are small enough to exercise the pagination.
        fields = await inspect_all_pages(feature, "fields", page_size=6, machine="ledger")
        more_than_half = len(expected_items) // 2 + 1
        items = await inspect_all_pages(
            feature, "items", page_size=more_than_half, machine="ledger", field=table
        )

        # A command with an unknown outcome may have been applied by now, and may have changed the pages.
        if await self._count_applied_commands(feature) > position:
            return
        _compare_fields(feature, fields, state)
        _compare_items(feature, table, items, expected_items)

    async def _count_applied_commands(self, feature: FeatureClient) -> int:
        """Return how many commands the cluster has applied. Query it only if an outcome is unknown."""
        if self.pending_seeds:
            await self.compare_queried_state(feature)  # also brings ``applied_seeds`` up to date
        return len(self.applied_seeds)

    def _copy_of_state_at(self, position: int) -> Any:
        """Return a copy of the state after the first ``position`` commands."""
        return pickle.loads(self.pickled_states[position])

    def _replay_earlier_commands(self, feature: FeatureClient, since: int, report: Report) -> int:
        """Bring the model up to the state in which the cluster has run the program of ``report``.

        Args:
            since: The number of commands that the model knew when it made the call. The report has the seeds
                of the commands that the cluster has applied after those.

        Returns:
            The number of commands that the cluster had applied before it ran the program.
        """
        for position, seed in enumerate(report.seeds, start=since):
            self._record_applied(feature, position, seed)
        return since + len(report.seeds)

    def _record_applied(self, feature: FeatureClient, position: int, seed: int) -> None:
        """Record that the cluster has applied the command with this seed after ``position`` other commands.

        Several responses may report one position. The first updates the model, and the others must agree.
        """
        is_first_report = position == len(self.applied_seeds)
        if is_first_report:
            text = f"program {seed} was applied twice, or although it has failed"
            feature.check(seed in self.pending_seeds, text, violates="exactly-once")
            self.pending_seeds.remove(seed)
            state = self._copy_of_state_at(position)
            run_program(state, seed)  # changes ``state``
            self.applied_seeds.append(seed)
            self.pickled_states.append(pickle.dumps(state))
        feature.check_equal(f"the program at position {position}", seed, self.applied_seeds[position])


async def _call_ledger(feature: FeatureClient, seed: int, since: int, ending: str) -> Report:
    """Call ``Ledger.run``, and return its report, even if the command has rolled back its writes."""
    try:
        return await feature.db.call(Ledger.run, seed, since, ending)
    except RolledBack as error:
        return error.report


def _compare_fields(feature: FeatureClient, fields: list[Any], state: Any) -> None:
    """Compare the length of each table and the value of ``note``, as ``Inspect`` shows them, with a state."""
    by_name = {field.name: field for field in fields}
    lengths = {name: field.item_count for name, field in by_name.items() if name in KEYS_BY_TABLE}
    expected_lengths = {name: len(getattr(state, name)) for name in KEYS_BY_TABLE}
    feature.check_equal("the inspected counts", lengths, expected_lengths)
    shown_note = by_name["note"].value
    # An unknown text stays as it is, and then fails the comparison.
    note = NOTES_BY_INSPECTED_TEXT.get(shown_note, shown_note)
    # Unlike ``==``, ``repr`` distinguishes 1, 1.0 and True.
    feature.check_equal("the inspected note", repr(note), repr(state.note))


def _compare_items(feature: FeatureClient, table: str, items: list[Any], expected: list[Any]) -> None:
    """Compare the items that ``Inspect`` shows of a table with the model's pairs of a key and a value."""
    inspected = [[json.decode(item.key), json.decode(item.value)] for item in items]
    # The round trip through JSON turns tuples, bytes and dates into the forms that ``Inspect`` shows.
    expected_json = json.decode(json.encode(expected))
    feature.check_equal(f"the inspected items of {table}", inspected, expected_json)


def _compare_observations(feature: FeatureClient, report: Report, expected: list[str]) -> None:
    """Check that a program has observed the same on the cluster as on the model."""
    for number, (on_cluster, on_model) in enumerate(zip_longest(report.observed, expected)):
        text = f"operation {number} of a program observed {on_cluster!r}, but {on_model!r} on plain dicts"
        feature.check(on_cluster == on_model, text, feature.last_call)
