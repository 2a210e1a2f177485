"""The evaluation checker finds bugs of the leader without a fault, and without a client that checks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

import pytest
import trio

from tercet.jepsen_like.mutations import resolve_mutation
from tercet.jepsen_like.mutations.mutation import replaced
from tercet.jepsen_like.workloads.features.machines.exactly_once import Meter
from tercet.net.client.machines.calls import call_machine
from tercet.net.statemachine.calls.sessions import Sessions, _Session
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.sim.run import ClientContext, Setup, run_simulation

_delete_oldest_results = Sessions._delete_oldest_results
_stored_outcome = Sessions.stored_outcome


class _Calls:
    operations = 0

    async def client(self, context: ClientContext) -> None:
        async with context.client() as client:
            for token in range(20):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(call_machine, client, Meter.add, (0, token, 0.0, False), {})
                    await trio.sleep(token / 10_000)
                    await call_machine(client, Meter.read, (0,), {})


def _forget_and_miscount(self: Sessions, session: _Session) -> None:
    _delete_oldest_results(self, session)
    session.user.command_count += 1


@pytest.mark.costly
@pytest.mark.parametrize(("plant", "rule"), [
    (resolve_mutation("overdue-timer-fires-twice").apply, "evaluation equals application"),
    (partial(replaced, Sessions, "_delete_oldest_results", _forget_and_miscount),
     "evaluation equals application"),
    (resolve_mutation("result-before-commit").apply, "result after apply"),
    (resolve_mutation("query-sees-pending-writes").apply, "committed read"),
])  # fmt: skip
def test_planted_evaluation_bug_is_detected(
    plant: Callable[[], AbstractContextManager[None]], rule: str
) -> None:
    options = {"machines": (definition_of(Meter),)}
    with plant():
        result = run_simulation(
            Setup(1, _Calls(), nodes=1, clients=1, seconds=0.5, schedule=(), knobs={}, options=options)
        )
    assert [one.property for one in result.violations] == [rule]


class _OneCall:
    operations = 0

    async def client(self, context: ClientContext) -> None:
        async with context.client() as client:
            await call_machine(client, Meter.add, (0, context.number, 0.0, False), {})


def _outcome_from_any_cached_row(self: Sessions, key: bytes, sequence: int) -> tuple[bytes | Failure, int]:
    if sequence in self._cached_outcomes:
        return self._cached_outcomes[sequence], 0
    return _stored_outcome(self, key, sequence)


def test_cache_that_confuses_sessions_is_detected_without_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sessions, "stored_outcome", _outcome_from_any_cached_row)
    options = {"machines": (definition_of(Meter),)}
    result = run_simulation(
        Setup(1, _OneCall(), nodes=1, clients=2, seconds=0.5, schedule=(), knobs={}, options=options)
    )
    (violation,) = result.violations
    assert violation.property == "retry gets its stored outcome"
    assert violation.is_hypothetical
