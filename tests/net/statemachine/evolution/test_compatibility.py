"""Events and timers are part of the schema, and a class that cannot read them stops only its own calls."""

from __future__ import annotations

import json
from dataclasses import make_dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

import msgspec
import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2
from tercet.core.wire.proto.machines_pb2 import ManageRequest
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.http.health import HealthChecks, health_body
from tercet.net.statemachine.admin.lifecycle import Lifecycle
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import transaction_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evolution.schema import Schema
from tercet.net.statemachine.rows.layout import PendingRows, Timer
from tercet.net.values.shape import Shape
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import call_unary

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.operations import (
    export,
    importing,
    logged,
    options,
    rename,
    send,
    send_rows,
)
from tests.support.net.statemachine.releases import CENTS, Euros, deploy, release, run
from tests.support.plugins.ports import ANY_PORTS

Paid: Any = make_dataclass("Paid", [("method", Literal["card"])])
WiderPaid: Any = make_dataclass("Paid", [("method", Literal["card", "cash"])])
Payment: Any = make_dataclass("Payment", [("method", Literal["card"])])
billing: Any = ModuleType("billing")
billing.Paid = WiderPaid


def shop(*events: Any, name: str = "shop", **members: Any) -> type[Any]:
    """Return a class whose command ``pay`` emits the first of its events."""

    def pay(self: Any) -> None:
        self.emit(self.events[0]("card"))

    namespace = {"events": events, "pay": tercet.command(pay), **members}
    return type("Shop", (tercet.StateMachine,), namespace, name=name)


class Other(tercet.StateMachine):
    @tercet.command
    def ping(self) -> str:
        return "pong"


# ---- the declaration


@pytest.mark.costly
def test_events_default_to_the_classes_that_methods_emit_by_name() -> None:
    local = make_dataclass("Local", [])

    class Shop(tercet.StateMachine):
        @tercet.command
        def pay(self) -> None:
            self.emit(billing.Paid("cash"))
            [self.emit(Payment("card")) for _ in range(2)]  # type: ignore[func-returns-value]
            self.emit(local())

    assert definition_of(Shop).events == {"Paid": WiderPaid, "Payment": Payment, "Local": local}


@pytest.mark.parametrize(("event", "text"), [
    (Payment("card"), "Payment is not an event of Shop: declare events = (Paid, Payment)"),
    (WiderPaid("card"), "has another class with that name"),
])  # fmt: skip
def test_undeclared_event_fails_its_command(event: Any, text: str) -> None:
    harness = Harness(release({}, events=(Paid,)))
    failure = run(harness, lambda self: self.emit(event))
    assert isinstance(failure, Failure) and text in failure.message
    assert not harness.state()


@pytest.mark.parametrize(("members", "text"), [
    ({"events": (Paid, WiderPaid)}, "two events with the name Paid"),
    ({"pay": lambda self: (self.emit(Paid("")), self.emit(billing.Paid("")))}, "two events with the name"),
    ({"events": Paid}, "must be a tuple"),
    ({"events": ("Paid",)}, "must be a tuple"),
])  # fmt: skip
def test_invalid_events_are_rejected_with_the_class(members: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        release({}, **members)


def test_field_may_have_the_name_events() -> None:
    machine = release({"events": list[int]}, pay=lambda self: self.emit(Paid("card")))
    assert definition_of(machine).events == {"Paid": Paid}


# ---- events


def test_renamed_event_is_detected_while_the_old_one_is_retained() -> None:
    harness = Harness(shop(Paid))
    assert not harness.why_unreadable(shop(Payment))
    harness.call("pay")
    assert "has the new event Payment instead" in harness.deploy(shop(Payment))
    deploy(harness, shop(Payment, Paid))


def test_event_that_a_rollback_omits_keeps_its_type_and_is_not_left_unconverted() -> None:
    harness = Harness(shop(WiderPaid))
    harness.call("pay")
    deploy(harness, shop())
    assert "'cash' is stored" in harness.why_unreadable(shop(Paid))
    assert "cannot be converted without that class" in harness.why_unreadable(release({}, 2, **CENTS))


@pytest.mark.parametrize("version", [1, 2])
def test_remedy_for_events_and_timers_names_a_new_version_only_if_the_class_has_none(version: int) -> None:
    with_event = Harness(shop(WiderPaid))
    with_event.call("pay")
    with_pending_timer = Harness(with_timer("source: str"))
    run(with_pending_timer, lambda self: self.set_timer("t", 5, self.move, "a"))
    for harness, changed in ((with_event, shop(Paid)), (with_pending_timer, with_timer("source: int"))):
        reason = harness.why_unreadable(type("Shop", (changed,), {}, name="shop", version=version))
        assert "@tercet.convert" in reason
        assert ("declare version=2" in reason) == (version == 1)


# ---- timers


def with_timer(parameters: str, **formerly: str) -> type[Any]:
    variables: dict[str, Any] = {}
    exec(f"def move(self, {parameters}) -> None: ...", variables)
    return release({}, move=tercet.command(formerly=formerly)(variables["move"]))


def set_timer_by_position(machine: Any, *arguments: str) -> None:
    """Set a timer as a job table does, and as version 0.2 did."""
    call = transaction_of(machine)
    call.timers["t"] = Timer("t", call.scope.time.elapsed + 5, "move", json.dumps(arguments))


ORIGINAL = "source: str, target: str"


@pytest.mark.parametrize(("parameters", "by_position", "by_name"), [
    ("target: str, source: str", "source has moved from position 1 to 2", ""),
    ("source: str, note: str = '', target: str = ''", "target has moved from position 2 to 3", ""),
    ("origin: str, target: str", "formerly=", "formerly="),
    ("source: str, target: int", "target is stored as str", "target is stored as str"),
    ("source: str", "target is stored, but", "target is stored, but"),
    (f"{ORIGINAL}, note: str", "note is required", "note is required"),
    (f"{ORIGINAL}, note: str = ''", "", ""),
])  # fmt: skip
def test_command_must_accept_its_pending_timers(parameters: str, by_position: str, by_name: str) -> None:
    harness = Harness(with_timer(ORIGINAL))
    changed = with_timer(parameters)
    for problem, set_timer in (
        (by_position, lambda self: set_timer_by_position(self, "a", "b")),
        (by_name, lambda self: self.set_timer("t", 5, self.move, "a", "b")),
    ):
        run(harness, set_timer)  # the second replaces the first
        reason = harness.why_unreadable(changed)
        assert problem in reason and bool(reason) == bool(problem)
    harness.time += 5
    harness.run()
    assert not harness.why_unreadable(changed)


@pytest.mark.parametrize("between", [with_timer(ORIGINAL), release({})])
def test_parameters_of_a_timer_are_remembered_during_a_rollback(between: type[Any]) -> None:
    harness = Harness(with_timer(f"{ORIGINAL}, note: str = ''"))
    run(harness, lambda self: set_timer_by_position(self, "a", "b", "c"))
    deploy(harness, between)
    assert "note has moved" in harness.why_unreadable(with_timer(f"{ORIGINAL}, n: int = 0, note: str = ''"))
    deploy(harness, with_timer(f"{ORIGINAL}, note: str = ''"))


def test_new_parameter_cannot_take_the_position_of_one_that_a_timer_may_pass() -> None:
    harness = Harness(with_timer(f"{ORIGINAL}, note: str = ''"))
    run(harness, lambda self: set_timer_by_position(self, "a", "b", "c"))
    deploy(harness, with_timer(ORIGINAL))
    assert "label in its place" in harness.why_unreadable(with_timer(f"{ORIGINAL}, label: str = ''"))
    deploy(harness, with_timer("origin: str, target: str", origin="source"))


def test_command_of_a_timer_cannot_be_omitted_by_a_release_that_converts() -> None:
    def refund(self: Any, amount: Euros) -> None: ...

    harness = Harness(release({}, refund=tercet.command(refund)))
    run(harness, lambda self: self.set_timer("t", 5, self.refund, Euros(1)))
    assert "cannot be converted without that command" in harness.why_unreadable(release({}, 2, **CENTS))


# ---- imports


def test_import_rejects_a_schema_that_is_too_deep_to_compare() -> None:
    shape = Shape("int")
    for _ in range(200):
        shape = Shape("union", {"0": shape})
    schema = msgspec.msgpack.encode(Schema(1, {}, stored_events={"Paid": shape}))
    request = ManageRequest(kind="IMPORT", id=1, machine="shop", schema=schema)
    with pytest.raises(tercet.Rejected, match="schema is not valid"):
        Lifecycle(PendingRows({})).serve(request, "", free_bytes=1e9, time_shift=0)


def test_import_rejects_a_table_key_whose_size_cannot_be_measured() -> None:
    lifecycle = Lifecycle(PendingRows({}))
    schema = msgspec.msgpack.encode(Schema(1, {}))
    request = ManageRequest(kind="IMPORT", id=1, machine="shop", schema=schema, row_count=1)
    lifecycle.serve(request, "", free_bytes=1e9, time_shift=0)
    request.rows.add(group=".data", key=b"i" + b"\xff" * 9, value=b"\x01")
    with pytest.raises(tercet.Rejected, match="is not valid"):
        lifecycle.serve(request, "", free_bytes=1e9, time_shift=0)


def test_import_and_renaming_check_events_timers_and_moved_tables() -> None:
    def fill(self: Any) -> None:
        self.set_timer("t", 1e6, self.move, 1, 2)
        self.data[len(self.data)] = "x" * 3000

    def move(self: Any, source: int, target: int) -> None: ...

    def machine(name: str, event: Any = WiderPaid, move: Any = move, data: Any = None) -> type[Any]:
        return shop(
            event,
            name=name,
            fill=tercet.command(fill),
            move=tercet.command(move),
            __annotations__={"data": data or tercet.Table[int, str]},
        )

    def renamed(self: Any, origin: int, target: int) -> None: ...

    renamed.__name__ = "move"

    problems = {
        "narrow": "'cash' is stored",
        "renamed": "source is stored",
        "small": "keep it a tercet.Table",
    }
    machines = [
        machine("shop"),
        machine("narrow", event=Paid),
        machine("renamed", move=renamed),
        machine("small", data=dict[int, str]),
    ]

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(timeout=20) as db:
            for method in ("pay", "fill", "fill", "fill"):
                await db.call(f"shop.{method}")
            first, rows = await export(db, "shop")
            # The import must rebuild the summary of the events and timers.
            assert (await send_rows(db, importing(first, "copy"), rows)).is_done
            for target, text in problems.items():
                for request in (importing(first, target, 4, replace=True), rename("copy", target, 5)):
                    with pytest.raises(tercet.Rejected, match=text):
                        await send(db, request)

    with_cluster(test, options=options(*machines, max_request_bytes=8000))


# ---- an unreadable state machine


@pytest.mark.costly
def test_canary_with_another_event_type_stores_nothing_that_the_majority_cannot_read() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        cluster = world._cluster
        await trio.sleep(3)
        cluster.reconfigure("n1", machines=(definition_of(shop(WiderPaid)),))
        world._sim.kill("n1")
        cluster.start_one("n1")
        await trio.sleep(3)
        cluster.replicas[world.leader].transfer_leadership(cluster.replicas["n1"].member_id)
        async with tercet.connect(Cluster.client_url("n1"), timeout=20) as db:
            await trio.sleep(0.1)
            await db.call("shop.pay")
            await world.deploy(shop(Paid))
            await db.call("shop.pay")

    tercet.SimulatedWorld(1, members=3, machines=[shop(Paid)]).run(test)


@pytest.mark.costly
def test_member_with_an_unreadable_class_serves_the_rest_and_reports_the_cause() -> None:
    cause = "shop: class Shop (version 1) cannot read version 1 of the state machine shop: the event Paid"

    async def test(setting: ClusterEnv) -> None:
        cluster = setting.cluster

        async def restart(name: str, event: Any) -> None:
            cluster.reconfigure(name, machines=(definition_of(shop(event)), definition_of(Other)))
            setting.sim.kill(name)
            cluster.start_one(name)
            await trio.sleep(6)

        async def health(name: str) -> tuple[str, str]:
            replica = cluster.replicas[name]
            checks = HealthChecks(replica, None, cluster.members[name].notices)
            return await checks.health(
                cluster.sim.world_for(name), serializable=False, exclude=[]
            ), checks.warning(exclude=[])

        async with setting.connect(timeout=20) as db:
            await db.call("shop.pay")
            await restart("n1", Paid)
            await db.call("shop.pay")
            failure, warning = await health("n1")
            assert not failure and warning.startswith(f"STATE MACHINE UNREADABLE: {cause}")
            assert await health("n2") == ("", "")
            [(_, fields)] = logged(setting, "n1", "cannot run a state machine")
            assert "Deploy a class that has the stored types" in str(fields["error"])

            await restart("n2", Paid)
            await restart("n3", Paid)
            await db.put("key", "value")
            assert await db.call(Other.ping) == "pong"
            with pytest.raises(tercet.Rejected, match=r"shop is unavailable: class Shop .* the event Paid"):
                await db.call("shop.pay")
            assert (await health("n2"))[0].startswith(f"STATE MACHINE UNAVAILABLE: {cause}")

            await restart("n2", WiderPaid)
            await db.call("shop.pay")
            assert await health("n2") == ("", "")

            for method, request in (
                ("UserAdd", rpc_pb2.AuthUserAddRequest(name="root", password="p")),
                ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
                ("AuthEnable", rpc_pb2.AuthEnableRequest()),
            ):
                await call_unary(db._client, f"Auth/{method}", request)
            _, warning = await health("n1")
            assert "cannot read the stored state" in warning and "Paid" not in warning

    with_cluster(test, members=3, options=options(shop(WiderPaid), Other))


def test_state_that_is_only_in_the_log_at_a_restart_is_reported_with_its_cause() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await db.call("shop.pay")
        with pytest.raises(tercet.Rejected, match="has the new event Payment"):
            await world.deploy(shop(Payment))
        await trio.sleep(3)
        assert (
            "has the new event Payment" in world._cluster.members["n1"].notices.unavailable_machines()["shop"]
        )
        async with tercet.connect() as db:
            with pytest.raises(tercet.Rejected, match="shop is unavailable"):
                await db.call("shop.pay")

    tercet.SimulatedWorld(1, members=1, machines=[shop(Paid)]).run(test)


async def test_embedded_member_raises_the_cause_from_the_calls(tmp_path: Path) -> None:
    flags = {"data_dir": tmp_path, **ANY_PORTS}
    async with tercet.member("n1", machines=[shop(Paid)], **flags) as db:
        await db.call("shop.pay")
    async with tercet.member("n1", machines=[shop(Payment), Other], **flags) as db:
        await db.put("key", "value")
        assert await db.call(Other.ping) == "pong"
        with pytest.raises(tercet.Rejected, match="List Paid in the attribute events"):
            await db.call("shop.pay")


def test_reason_of_the_health_check_is_escaped() -> None:
    reason = 'the event Paid.method."it\'s\\\\" is stored'
    assert json.loads(health_body(MemberConfig(), reason, is_healthy=True)) == {
        "health": "true",
        "reason": reason,
    }
