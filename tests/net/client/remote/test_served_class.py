"""What names one class does not list, reach or displace an instance of another."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import msgspec
import pytest

import tercet
from tercet.core.remote.keys import Tenure, row_value
from tercet.net.client.remote import presence
from tercet.net.client.remote.method import served_class
from tercet.net.client.remote.signature import read_declaration
from tercet.net.statemachine.classes.definition import definition_for_member

from tests.support.net.client.remote import Site, on_site


class Device:
    @tercet.remote
    async def model(self) -> str:
        return type(self).__name__


class Printer(Device): ...


class LaserPrinter(Printer): ...


class Scanner(Device): ...


def session(module: str, *methods: str) -> Any:
    async def where(self: Any) -> str:
        return module

    return type("Session", (), {"__module__": module} | {name: tercet.remote(where) for name in methods})


@on_site("trio")
async def test_subclass_lists_and_reaches_only_its_own_instances(site: Site) -> None:
    db = site.caller
    for kind in (Device, LaserPrinter, Scanner):
        await site.serve(site.callee, kind(), kind.__name__)
    assert await db.served(Device) == ["Device", "LaserPrinter", "Scanner"]
    assert await db.served(Printer) == ["LaserPrinter"]
    assert await db.at("Scanner").call(Device.model) == "Scanner"
    assert await db.at("LaserPrinter").call(Printer.model) == "LaserPrinter"
    for key in ("Device", "Scanner"):
        with pytest.raises(tercet.Unavailable, match=r"and not Printer\("):
            await db.at(key).call(Printer.model)


@on_site("trio")
async def test_only_a_subclass_and_its_base_take_a_key_from_each_other(site: Site) -> None:
    base = await site.serve(site.callee, Device(), "k")
    printer = await site.serve(site.caller, Printer(), "k")
    assert isinstance(await base.wait(), tercet.LeaseLost)
    for db in (site.callee, site.caller):
        scanner = await site.serve(db, Scanner(), "k")
        assert isinstance(scanner.outcome, tercet.Conflict) and "its class is Printer" in str(scanner.outcome)
    assert not printer.has_ended
    await site.serve(site.callee, Device(), "k")
    assert isinstance(await printer.wait(), tercet.LeaseLost)


@on_site("trio")
async def test_classes_of_two_modules_with_different_methods_stay_apart(site: Site) -> None:
    shell = session("shell", "close", "run")
    await site.serve(site.callee, session("chat", "close", "send")(), "k")
    assert await site.caller.served(shell) == []
    with pytest.raises(tercet.Unavailable, match=r"its class is chat\.Session, and not shell\.Session"):
        await site.caller.at("k").call(shell.close)
    assert isinstance((await site.serve(site.caller, shell(), "k")).outcome, tercet.Conflict)
    assert await site.caller.at("k").call(session("chat", "close", "post").close) == "chat"


@on_site("trio")
async def test_class_may_move_but_one_client_serves_only_one_of_its_name(site: Site) -> None:
    old = session("old", "close")
    moved = session("new", "close", "send")
    first = await site.serve(site.callee, old(), "k")
    assert await site.caller.at("k").call(moved.close) == "old"
    for key in ("k", "another", None):
        with pytest.raises(TypeError, match=r"already serves old\.Session"):
            async with site.callee.serve(moved(), key):
                pass
    await site.serve(site.caller, moved(), "k")
    assert isinstance(await first.wait(), tercet.LeaseLost)
    async with site.callee.serve(moved(), "another"):
        assert await site.caller.at("another").call(old.close) == "new"


@on_site("trio")
async def test_clients_of_one_process_keep_two_imported_classes_apart(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    chat = session("chat", "send")
    monkeypatch.setitem(sys.modules, "chat", SimpleNamespace(Session=chat))
    await site.serve(site.callee, chat(), "k")
    assert isinstance(
        (await site.serve(site.caller, session("shell", "send")(), "k")).outcome, tercet.Conflict
    )
    assert await site.caller.at("k").call(chat.send) == "chat"


def test_moved_class_takes_the_key_from_a_process_of_any_name(monkeypatch: pytest.MonkeyPatch) -> None:
    old = session("old", "send")
    moved = session("new", "send")
    value = row_value(Tenure.KEY, "pod:1", served_class(old).encode())
    monkeypatch.setitem(sys.modules, "old", SimpleNamespace(Session=old))
    assert not served_class(old).conflict_with_row(value, "pod:1")
    assert not served_class(moved).conflict_with_row(value, "pod:2")
    monkeypatch.setitem(sys.modules, "old", SimpleNamespace(Session=moved))
    assert not served_class(moved).conflict_with_row(value, "pod:1")


def test_row_and_call_of_version_0_3_fit_any_class() -> None:
    printer = served_class(Printer)
    value = row_value(Tenure.KEY, "host:7")
    assert printer.includes_row(value) and not printer.conflict_with_row(value, "host:7")
    declaration = msgspec.msgpack.encode(msgspec.msgpack.decode(Scanner.model.declaration)[:4])
    assert Printer.model.signature.compare(read_declaration(declaration), printer) is None


def fleet(kind: Any) -> Any:
    class Fleet(tercet.StateMachine):
        online: tercet.Table[str, int] = tercet.presence(kind)

    return Fleet


def test_presence_of_a_subclass_is_refused() -> None:
    with pytest.raises(TypeError, match="would list every Device"):
        tercet.presence(Printer)


@pytest.mark.parametrize("name", ["FormerDevice", "LaserPrinter"])
def test_member_does_not_start_with_presence_by_a_stale_name(name: str) -> None:
    assert definition_for_member(fleet("Device")).schema.presence == {"online": "Device"}
    for start in (tercet.member, lambda _, machines: tercet.SimulatedWorld(1, machines=machines)):
        with pytest.raises(TypeError, match=rf"Fleet\.online has presence\('{name}'\)"):
            start("n1", machines=[fleet(name)])


def test_member_without_remote_methods_warns_that_it_cannot_check_the_name(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(presence, "DECORATED_CLASSES", WeakSet())
    definition_for_member(fleet("Device"))
    assert "presence('Device')" in caplog.text
