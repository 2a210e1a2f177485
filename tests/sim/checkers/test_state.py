"""The state checker detects divergence that no client observes, and that may disappear again."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from tercet.core.auth.values import READ, Permission
from tercet.core.command import HEADER, Command
from tercet.core.machine import Machine
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.member_config import MemberConfig
from tercet.net.replica.apply import Applier
from tercet.net.server.parts import MemberParts
from tercet.net.server.services.key_waiters import KeyWaiters
from tercet.net.server.services.watch_hub import WatchHub
from tercet.net.storage.committer import Committer
from tercet.net.telemetry.metrics import Sample
from tercet.net.world import Backend
from tercet.sim.checkers.restart import RestartChecker
from tercet.sim.checkers.state_diff import find_difference
from tercet.sim.checkers.state_dump import dump
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.operator import LOGIN, call_unary
from tercet.sim.run import ClientContext, Result, Setup, run_simulation

from tests.support.plugins.tiers import nightly
from tests.support.sim import load


@pytest.mark.costly
@pytest.mark.parametrize("planted", [nightly(False), True])
def test_transient_divergence_is_detected(planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Applier.apply_chunk
    others: list[int] = []

    def apply_and_diverge(self: Applier) -> int:
        """Give one member an extra lease between entries 60 and 150."""
        count = apply(self)
        lessor = self.machine.lessor
        if self._member_id not in others:
            others.append(self._member_id)
        if self._member_id == others[0] and 60 <= self.applied_index < 150 and 5 not in lessor:
            lessor.grant(5, 100)
        elif self.applied_index >= 150 and 5 in lessor:
            lessor.remove(5)
        return count

    if planted:
        monkeypatch.setattr(Applier, "apply_chunk", apply_and_diverge)
    result, _ = load.run(1, schedule=())
    assert bool(result.violations) == planted, result.violations
    if planted:
        found = result.violations[0]
        assert found.checker == "divergence"
        assert re.search(r"lease 5 is .*100.* on n\d, but absent on a replay", found.detail)
        assert found.objects[0] == ObjectId.lease(5)


@pytest.mark.costly
def test_metric_that_differs_between_members_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def samples(parts: MemberParts, config: MemberConfig, build: str) -> list[Sample]:
        return [Sample("etcd_debugging_mvcc_keys_total", float(config.name == "n2"))]

    monkeypatch.setattr("tercet.net.member.replica_samples", samples)
    result, _ = load.run(1, schedule=(), seconds=0.2)
    assert [one.cause() for one in result.violations] == [("divergence", "convergence")]
    assert "etcd_debugging_mvcc_keys_total" in result.violations[0].detail


def _new_state_is_not_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Add an attribute that no checker, hash or snapshot knows."""
    put = Machine._put

    def counting_put(self: Machine, payload: bytes) -> object:
        vars(self)["puts"] = vars(self).get("puts", 0) + 1
        return put(self, payload)

    monkeypatch.setattr(Machine, "_put", counting_put)


def _rows_of_an_abandoned_transfer_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    receive = Committer.receive

    async def receive_with_leftover(self: Committer) -> Backend:
        backend = await receive(self)
        await backend.commit([("machine", b"old\0row", b"1")])
        return backend

    monkeypatch.setattr(Committer, "receive", receive_with_leftover)


def _tokens_survive(monkeypatch: pytest.MonkeyPatch) -> None:
    replace = Applier.replace

    def replace_and_keep_tokens(self: Applier, machine: Machine) -> None:
        machine.auth.take_token_events()
        replace(self, machine)

    monkeypatch.setattr(Applier, "replace", replace_and_keep_tokens)


def _watchers_skip_the_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WatchHub, "catch_up", lambda *_: None)


class _MissedChanges:
    """While n3 is cut off, a token is invalidated and a key that it watches changes. Nothing reads either."""

    operations = 0

    async def client(self, context: ClientContext) -> None:
        async with context.client(0, login=LOGIN) as client, context.client(2, login=LOGIN) as third:
            await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password=LOGIN[1]))
            await call_unary(
                client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")
            )
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
            await third.log_in()
            async with third.watch(b"key"):
                await context.world.clock.sleep(1.5)
                await call_unary(client, "Auth/AuthDisable", rpc.AuthDisableRequest())
                while not context.stop.is_set():
                    await client.put(b"key", b"", idempotent=True)
                    await context.world.clock.sleep(0.05)


def _install_snapshot_on_n3(workload: _MissedChanges | load.Load) -> Result:
    return run_simulation(Setup(
        1, workload, seconds=3.0, clients=1, until=7.0,
        schedule=(Fault(0, "move-leader", 0, ("n1",)), Fault(1000, "black-hole", 2000, ("n3",))),
        knobs={"snapshot_count": 5, "snapshot_catchup_entries": 1},
    ))  # fmt: skip


def _key_waiters_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KeyWaiters, "wake_all", lambda *_: None)


@pytest.mark.costly
@pytest.mark.parametrize(("plant", "words"), [
    nightly(_key_waiters_sleep, "does not wake the Lock and Election calls"),
    (_new_state_is_not_saved, "puts is absent on n3"),
    nightly(_rows_of_an_abandoned_transfer_remain, "the group of rows 'old'"),
    (_watchers_skip_the_snapshot, "a watch of b'key' continues at revision"),
])  # fmt: skip
def test_installed_snapshot_is_compared_with_the_log(
    plant: Callable[[pytest.MonkeyPatch], None], words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    monkeypatch.setattr(RestartChecker, "_check", lambda *_: None)  # it would see the first two on the disk
    (found,) = _install_snapshot_on_n3(_MissedChanges()).violations
    assert (found.property, found.host) == ("snapshot equals log", "n3")
    assert words in found.detail


@pytest.mark.costly
def test_token_that_a_skipped_entry_has_invalidated_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    _tokens_survive(monkeypatch)
    violations = _install_snapshot_on_n3(_MissedChanges()).violations
    assert any("accepts the token of 'root'" in violation.detail for violation in violations)


@pytest.mark.costly
def test_snapshot_that_keeps_tokens_is_detected_without_a_login(monkeypatch: pytest.MonkeyPatch) -> None:
    _tokens_survive(monkeypatch)
    (violation,) = _install_snapshot_on_n3(load.Load()).violations
    assert (violation.property, violation.host) == ("snapshot equals log", "n3")
    assert "keeps the tokens from before the snapshot" in violation.detail


def test_dump_shows_a_stale_permission_cache() -> None:
    auth = Machine().auth
    auth.add_role("r")
    auth.grant_permission("r", Permission(READ, b"k", b""))
    auth.add_user("u", b"", no_password=True)
    auth.grant_role("u", "r")
    assert auth.permits("u", b"k", b"", READ)
    stale = dict(auth._coverage)
    auth.revoke_permission("r", b"k", b"")
    correct = dump(auth)
    auth._coverage.update(stale)
    difference = find_difference({"n1": dump(auth), "n2": correct}, ".auth")
    assert difference is not None
    assert "the cache of the permissions of user 'u'" in difference.detail
    assert difference.objects == (ObjectId.user("u"),)


def test_difference_names_the_key_and_not_the_indexes_that_follow_from_it() -> None:
    machine = Machine()
    put = rpc.PutRequest(key=b"k", value=b"v")
    data = HEADER.pack(Command.PUT, 1, 1) + put.SerializeToString()
    machine.apply(Entry(index=1, term=1, kind=EntryKind.NORMAL, data=data))
    difference = find_difference({"n1": dump(Machine()), "n2": dump(machine)})
    assert difference is not None
    assert difference.detail == (
        "the record of key 'k' at revision 2 is absent on n1, but version 1, created at 2, value b'v' on n2"
    )
    assert difference.objects == (ObjectId.key("k"), ObjectId.revision(2))


def test_dump_rejects_state_that_it_cannot_see() -> None:
    machine = Machine()
    vars(machine)["numbers"] = iter(range(3))
    with pytest.raises(TypeError, match="cannot compare a range_iterator"):
        dump(machine)
