"""The check of client transactions does not mistake the witness's cancelled write for the transaction's."""

import pytest

from tercet.core import rpc_errors
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.workloads.features.client_api import transactions
from tercet.jepsen_like.workloads.features.client_api.model import Change, Keys


@pytest.mark.costly
def test_write_that_a_failed_read_interrupts_is_no_anomaly(monkeypatch: pytest.MonkeyPatch) -> None:
    write = Keys.write_as_witness
    interrupted: list[Keys] = []

    async def write_and_fail(keys: Keys, *changes: Change) -> int:
        """Apply the first racing write without updating the model, as if it had been cancelled."""
        rows = dict(keys.rows)
        revision = await write(keys, *changes)
        if len(changes) != 2 or interrupted or not is_racing:
            return revision
        interrupted.append(keys)
        keys.rows = rows
        raise rpc_errors.TOO_MANY_REQUESTS.fresh()

    async def race(function: transactions._TransactionFunction, txn: object) -> None:
        is_racing.append(function)
        await function._race_first_reads(txn)

    is_racing: list[object] = []
    monkeypatch.setattr(Keys, "write_as_witness", write_and_fail)
    monkeypatch.setattr(transactions._TransactionFunction, "_run_with_conflict", race)
    plan = Plan(
        seed=1,
        pause_ms=2000,
        nodes=1,
        seconds=1.0,
        clients=3,
        workloads=("register", "client-transactions"),
        schedule=(),
        knobs={},
    )
    outcome, _ = run_plan(plan)
    assert interrupted
    assert outcome.verdict == "valid", outcome.reason
