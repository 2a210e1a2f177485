"""Operator jobs take effect during a run and leave the cluster healthy."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.membership.lifecycle import running
from tercet.net.server.grpc.streams import GrpcUnaryTask
from tercet.net.world import World
from tercet.sim.faults import operator
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.operator import Operator, call_unary
from tercet.sim.run import Result

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.sim.faults.effects import EFFECTS
from tests.support.sim.load import OPERATIONS, run

DURATION_MS = 2500


def run_with(kind: str, *, targets: tuple[str, ...] = ("n2",), amount: int = 0, size: int = 3) -> Result:
    duration = DURATION_MS if kind in ("compact", "grow", "auth") else 0
    fault = Fault(1000, kind, duration, () if kind in ("grow", "auth") else targets, amount)
    result, _ = run(3, nodes=size, seconds=4.0, clients=1, schedule=(fault,))
    assert result.violations == []
    assert result.faults_fired == {kind: 1}
    return result


JOBS = set(OPERATIONS) - set(EFFECTS) - {"leave", "bad-row", "faulty-check", "same-name"}  # which need peers
#: The tests below, or those of the testbed, also start the other jobs.
JOBS_IN_CI = {"database-full", "expire-tokens", "replace", "revoke-permission", "shutdown"}


@pytest.mark.costly
@pytest.mark.parametrize("kind", nightly_except(sorted(JOBS), JOBS_IN_CI))
def test_every_job_finishes_and_leaves_a_healthy_cluster(kind: str) -> None:
    run_with(kind)


@pytest.mark.costly
def test_compaction_repeats_while_fault_is_active() -> None:
    compactions = run_with("compact", amount=1).compactions
    assert len(compactions) > 5
    assert [revision for _, revision in compactions] == sorted(revision for _, revision in compactions)


@pytest.mark.nightly
def test_move_leader_causes_an_election() -> None:
    assert (
        len(run_with("move-leader", targets=("n2",)).elections)
        + len(run_with("move-leader", targets=("n3",)).elections)
        >= 3
    )


@pytest.mark.costly
def test_grow_with_the_amount_1_leaves_a_healthy_cluster() -> None:
    run_with("grow", amount=1)


@pytest.mark.nightly
def test_replaced_member_does_not_return() -> None:
    faults = (Fault(500, "replace", 0, ("n1",)), Fault(4000, "kill", 500, ("n1",)))
    result, load = run(4, schedule=faults)
    assert result.violations == []
    assert load.completed > 50


def test_replace_skips_single_member_cluster() -> None:
    result, _ = run(4, nodes=1, schedule=(Fault(500, "replace", 0, ("n1",)),), seconds=2.0)
    assert (result.violations, result.faults_fired) == ([], {})


@pytest.mark.costly
def test_wiped_member_restarts_after_power_cut() -> None:
    faults = (Fault(100, "wipe", 0, ("n2",)), Fault(4000, "power-cut-all", 1000))
    result, _ = run(3, clients=1, schedule=faults)
    assert result.violations == []


@pytest.mark.nightly
def test_job_on_removed_member_does_not_fire() -> None:
    faults = (Fault(500, "replace", 0, ("n1",)), Fault(4500, "defragment", 0, ("n1",)))
    result, _ = run(4, schedule=faults)
    assert result.faults_fired == {"replace": 1}


@pytest.mark.costly
def test_memory_and_disk_converge_after_compaction_and_kill() -> None:
    result, _ = run(5, schedule=(Fault(500, "compact", 3000, ("n1",), 0), Fault(2000, "kill", 500, ("n3",))))
    assert result.violations == []
    assert result.points["committer.commit.after"] > 10


@pytest.mark.costly
def test_auth_is_enabled_although_the_cluster_is_down_at_first() -> None:
    schedule = (Fault(100, "power-cut-all", 2500), Fault(200, "auth", 8000))
    result, _ = run(3, seconds=9.0, clients=1, schedule=schedule)
    assert result.violations == []
    assert any("enabled authentication" in line for line in result.logs["n1"])


@pytest.mark.costly
def test_auth_ends_disabled_if_a_starting_member_reads_the_enable_request_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def make_users_then_use_n2(client: RpcClient) -> bool:
        has_users = await make_users(client)
        client.rotate()
        return has_users

    make_users = operator._make_users
    monkeypatch.setattr(operator, "_make_users", make_users_then_use_n2)
    # As if the client's reset arrived in a later read than its request.
    monkeypatch.setattr(GrpcUnaryTask, "run", lambda task, handler: handler.run(task._request))
    slow_start = (Fault(100, "power-cut", 100, ("n2",)), Fault(150, "slow-disk", 500, ("n2",), 40000))
    result, _ = run(3, seconds=4.0, clients=1, schedule=(*slow_start, Fault(3000, "auth", 500)))
    assert result.violations == []
    assert any("enabled authentication" in line and line[0] > 20e9 for line in result.logs["n1"])


@pytest.mark.costly
def test_grow_leaves_no_member_if_an_add_request_takes_effect_late(monkeypatch: pytest.MonkeyPatch) -> None:
    operators: list[Operator] = []
    sizes: list[int] = []

    async def work(self: Operator, *args: Any) -> None:
        operators.append(self)
        await real_work(self, *args)

    async def delay_first_add(client: RpcClient, method: str, request: Any) -> Any:
        if method == "Cluster/MemberAdd" and operators:
            self = operators.pop()
            self.sim.start("late", partial(add_late, self.cluster.endpoints, request))
            raise OutcomeUnknown("timed out")
        return await call_unary(client, method, request)

    async def add_late(endpoints: tuple[str, ...], request: Any, world: World) -> None:
        await world.clock.sleep(7.5)
        async with open_client(world, endpoints) as client:
            with suppress(TercetError):
                await call_unary(client, "Cluster/MemberAdd", request)
            await world.clock.sleep(10)
            sizes.append(len(await client.members()))

    real_work = Operator._work
    monkeypatch.setattr(Operator, "_work", work)
    monkeypatch.setattr(operator, "call_unary", delay_first_add)
    result, _ = run(3, seconds=26.0, clients=1, schedule=(Fault(6000, "grow", 500),))
    assert (result.violations, sizes) == ([], [3])


@pytest.mark.costly
def test_stale_member_list_does_not_confirm_a_removal(monkeypatch: pytest.MonkeyPatch) -> None:
    """n3 is isolated before n4 is added, so its list lacks n4 although the removal has not happened."""
    lost_requests: list[str] = []

    async def lose_removals(client: RpcClient, method: str, request: Any) -> Any:
        if method.endswith("MemberRemove") and len(lost_requests) < 4:  # enough to try every endpoint
            lost_requests.append(method)
            raise OutcomeUnknown("the request was lost")
        return await call_unary(client, method, request)

    monkeypatch.setattr(operator, "call_unary", lose_removals)
    faults = (Fault(100, "isolate", 5800, ("n3",)), Fault(200, "grow", 3000, (), 1))
    result, _ = run(3, seconds=6.0, schedule=faults)
    assert result.violations == []
    assert len(lost_requests) == 4


@pytest.mark.costly
def test_stale_member_list_does_not_confirm_an_addition(monkeypatch: pytest.MonkeyPatch) -> None:
    """n3 is isolated before n2 is removed, so its list has an n2 although the addition has not happened."""
    lost_requests: list[str] = []

    async def lose_additions(client: RpcClient, method: str, request: Any) -> Any:
        if method.endswith("MemberAdd") and len(lost_requests) < 6:  # enough to try every endpoint
            lost_requests.append(method)
            raise OutcomeUnknown("the request was lost")
        return await call_unary(client, method, request)

    monkeypatch.setattr(operator, "call_unary", lose_additions)
    faults = (Fault(100, "isolate", 11800, ("n3",)), Fault(200, "wipe", 0, ("n2",)))
    result, _ = run(3, nodes=5, seconds=12.0, clients=1, schedule=faults)
    assert result.violations == []
    assert len(lost_requests) == 6


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "targets", "commands"),
    [
        ("grow", (), ["ADD", "REMOVE"]),
        ("wipe", ("n1",), ["REMOVE", "ADD"]),
        nightly("replace", ("n2",), ["REMOVE", "ADD"]),
        ("leave", ("n1", "n2"), ["REMOVE", "ADD"]),
        ("cut-tail", ("n2",), ["REMOVE", "ADD"]),
        nightly("misread", ("n2",), ["REMOVE", "ADD"]),
        ("bad-row", ("n2",), ["REMOVE", "ADD"]),
        ("faulty-check", (), []),
        ("same-name", ("n2",), []),
    ],
)
def test_members_with_peers_make_the_change_by_themselves(
    kind: str, targets: tuple[str, ...], commands: list[str]
) -> None:
    with patch.object(running, "conditional_change", wraps=running.conditional_change) as change:
        result, _ = run(3, has_peers=True, seconds=0.5, clients=1, schedule=(Fault(0, kind, 0, targets, 1),))
    assert result.violations == []
    assert list(dict.fromkeys(call.args[0].name for call in change.call_args_list)) == commands
