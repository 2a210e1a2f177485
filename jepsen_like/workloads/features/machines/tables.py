"""Differential test of tables and fields: each program of ``Ledger`` also runs on plain dicts.

Every result lists the commands that the cluster has applied before it. The model replays them, so concurrent
calls, unknown outcomes and restarts of the client do not end the comparison.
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
from .requests import call, inspect_all, unique_number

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
    model: _Model = feature.recorder.shared.setdefault("g/machines/ledger", _Model())

    async def run_batches() -> None:
        for _ in range(2):  # the second batch changes items that are already stored
            await feature.concurrently(*[partial(model.run, feature)] * feature.rng.randrange(2, 8))

    try:
        await feature.concurrently(partial(run_exactly_once, feature), run_batches)
        if feature.rng.random() < 0.35:
            await model.inspect(feature)
    finally:
        feature.deferred_check = partial(model.read, feature)


class _Model:
    """The commands that are known to be applied, in order, and the state before and after each."""

    def __init__(self) -> None:
        self.seeds: list[int] = []
        self.states = [pickle.dumps(plain_state())]
        self.pending: set[int] = set()  # the seeds of the commands that may still be applied

    async def run(self, feature: FeatureClient) -> None:
        """Call one command, and check its outcome."""
        rng = feature.rng
        await feature.clock.sleep(rng.choice(_DELAYS))
        seed, since = unique_number(feature), len(self.seeds)
        ending = rng.choices(("commit", "roll back", rng.choice(list(MISTAKES))), (7, 1, 2))[0]
        if ending == "commit":
            self.pending.add(seed)

        async def run() -> Any:
            try:
                return await feature.db.call(Ledger.run, seed, since, ending)
            except RolledBack as error:
                return error.report

        if ending in MISTAKES:
            found = await feature.request("run", run, key=ending, value=seed)
            feature.check(isinstance(found, RpcError), f"a command succeeded despite its mistake: {ending}")
            return
        report = await feature.expect_ok("run", run, key=ending, value=seed)
        _compare(feature, report, run_program(self._replay(feature, since, report.seeds), seed))
        if ending == "commit":
            self._replay(feature, since + len(report.seeds), [seed])

    async def read(self, feature: FeatureClient) -> None:
        """Compare the whole state."""
        seed, since = unique_number(feature), len(self.seeds)
        report = await call(feature, Ledger.read, seed, since)
        state = self._replay(feature, since, report.seeds)
        _compare(feature, report, contents(state) + run_program(state, seed))

    async def inspect(self, feature: FeatureClient) -> None:
        """Compare the pages of one table, and the summary of the fields."""
        name, since = feature.rng.choice(list(KEYS)), len(self.seeds)
        state = pickle.loads(self.states[since])
        expected = sorted(getattr(state, name).items())
        fields = {one.name: one for one in await inspect_all(feature, "fields", 6, machine="ledger")}
        items = await inspect_all(feature, "items", len(expected) // 2 + 1, machine="ledger", field=name)
        if self.pending:
            await self.read(feature)
        if len(self.seeds) == since:  # otherwise a late command may have run between the pages
            counts = {one.name: one.item_count for one in fields.values() if one.name in KEYS}
            feature.check_equal("the inspected counts", counts, {k: len(getattr(state, k)) for k in KEYS})
            note = NOTES.get(fields["note"].value, fields["note"].value)
            feature.check_equal("the inspected note", repr(note), repr(state.note))
            found = [[json.decode(one.key), json.decode(one.value)] for one in items]
            feature.check_equal(f"the inspected items of {name}", found, json.decode(json.encode(expected)))

    def _replay(self, feature: FeatureClient, since: int, seeds: list[int]) -> Any:
        """Record the commands from the position ``since``, and return a copy of the state after them."""
        for position, seed in enumerate(seeds, since):
            if position == len(self.seeds):
                text = f"program {seed} was applied twice, or although it has failed"
                feature.check(seed in self.pending, text, violates="exactly-once")
                self.pending.remove(seed)
                state = pickle.loads(self.states[-1])
                run_program(state, seed)
                self.seeds.append(seed)
                self.states.append(pickle.dumps(state))
            feature.check_equal(f"the program at position {position}", seed, self.seeds[position])
        return pickle.loads(self.states[since + len(seeds)])


def _compare(feature: FeatureClient, report: Report, expected: list[str]) -> None:
    for number, (found, wanted) in enumerate(zip(report.observed, expected, strict=False)):
        text = f"operation {number} of a program observed {found!r}, but {wanted!r} on plain dicts"
        feature.check(found == wanted, text, feature.last_call)
