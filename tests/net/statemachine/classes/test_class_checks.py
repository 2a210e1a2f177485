"""State outside the fields is replicated or rejected, and never acknowledged and then lost."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cached_property
from types import ModuleType
from typing import Any

import pytest

from tercet import StateMachine, command, query
from tercet.net.values.arguments import arguments_to_stable_json

from tests.support.net.statemachine.harness import Harness

IMPORTS = """
import abc, collections, dataclasses, decimal, functools, itertools, logging, pathlib, re, types
from typing import ClassVar
from tercet import StateMachine, command, query
"""


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The variables of a module in which a test defines classes."""
    monkeypatch.setitem(sys.modules, "shop", ModuleType("shop"))
    run(IMPORTS, vars(sys.modules["shop"]))
    return vars(sys.modules["shop"])


def run(source: str, module: dict[str, Any]) -> None:
    exec(compile(source, "shop.py", "exec", dont_inherit=True), module)


@pytest.mark.parametrize("is_inherited", [False, True])
@pytest.mark.parametrize(("body", "output"), [
    ("seen = []", r"seen is a mutable class variable.* seen: list\[...\]"),
    ("seen: ClassVar[list[str]] = []", "seen is a mutable class variable.* without ClassVar"),
    ("_seen = collections.deque()", "_seen is a mutable class variable"),
    ("__ids = itertools.count()", "__ids is a mutable class variable"),
    ("pair = (1, bytearray())", "pair is a mutable class variable"),
    ("def __init__(self): ...", "has an __init__"),
    ("def __new__(cls): ...", "has an __new__"),
    ("@functools.cached_property\n def total(self): ...", "total is a cached_property.* use @property"),
    ("@functools.cache\n def total(self): ...", "total has a cache"),
    ("@query\n @functools.lru_cache(8)\n def total(self): ...", "total has a cache"),
    ("@command\n def add(self, seen: list[int] = []): ...", "the default of seen is mutable"),
    ("def helper(self, *, seen={}): ...", "the default of seen is mutable"),
    ("@command\n def add(self, n): self._last = n", r"add assigns self\._last, which is not a field"),
    ("count = 0\n def add(self): self.count += 1", r"add assigns self\.count, which is not a field"),
    ("now: float = 0.0", "now would hide an attribute of StateMachine"),
    ("paths: list[pathlib.Path]", "paths cannot be replicated: the type Path is not supported"),
    ("@command\n def add(self, n: complex): ...", "its arguments .* the type complex is not supported"),
    ("@query\n def read(self) -> collections.deque[int]: ...", "its result .* deque is not supported"),
    ("@command\n def add(self): self.emit(Moved(1j))", "the event Moved .* complex is not supported"),
])  # fmt: skip
def test_class_is_rejected_when_it_is_defined(
    module: dict[str, Any], body: str, output: str, is_inherited: bool
) -> None:
    run("@dataclasses.dataclass\nclass Moved:\n to: complex", module)
    source = (
        "class Mixin:\n {}\nclass Shop(Mixin, StateMachine): ..."
        if is_inherited
        else "class Shop(StateMachine):\n {}"
    )
    with pytest.raises(TypeError, match=output):
        run(source.format(body), module)


def test_class_with_slots_is_rejected(module: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="Shop has __slots__"):
        run("class Shop(StateMachine):\n __slots__ = ('total',)", module)


def test_forward_reference_is_checked_by_the_first_instance(module: dict[str, Any]) -> None:
    run("class Shop(StateMachine):\n items: list['Item']\nclass Item: ...", module)
    with pytest.raises(TypeError, match="the type Item is not supported"):
        module["Shop"]()


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs frozendict and sentinel")
def test_constants_of_new_python_versions_are_allowed(module: dict[str, Any]) -> None:
    for body in ("PRICES = frozendict(tea=3)", "MISSING = sentinel('MISSING')", "type Price = int"):
        run(f"class Shop(StateMachine):\n {body}", module)
    with pytest.raises(TypeError, match="PRICES is a mutable class variable"):
        run("class Shop(StateMachine):\n PRICES = frozendict(tea=[3])", module)


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs frozendict")
def test_items_of_a_frozendict_are_checked_and_encoded_like_those_of_a_dict(module: dict[str, Any]) -> None:
    source = """
class Shop(StateMachine):
    stock: frozendict[str, dict[str, int]] = frozendict()
    @command
    def fill(self, has_default: bool) -> None:
        self.stock = frozendict(tea=collections.defaultdict(int) if has_default else {})
sizes = frozendict(tea={8, 1})
"""
    run(source, module)
    assert arguments_to_stable_json(module["sizes"]) == b'{"tea":[1,8]}'
    module["Shop"]().fill(False)
    with pytest.raises(TypeError, match="defaultdict"):
        module["Shop"]().fill(True)


def test_constants_and_abstract_mixins_are_allowed(module: dict[str, Any]) -> None:
    source = """
class Priced(abc.ABC):
    RATES: ClassVar = types.MappingProxyType({"tea": (decimal.Decimal(2), frozenset("a"))})
    NAME, log = re.compile("a"), logging.getLogger("shop")
    @staticmethod
    @functools.cache
    def double(n): return 2 * n
class Shop(Priced, StateMachine):
    _sold: int = 0
    @command
    def sell(self, names: tuple[str, ...] = ("tea",)) -> int:
        self._sold += self.double(int(self.RATES[names[0]][0]))
        return self._sold
"""
    run(source, module)
    assert module["Shop"]().sell() == 4


class Audited:
    audit: list[str] = []  # noqa: RUF012
    total: int

    @command
    def pay(self, n: int) -> None:
        self.total += n
        self.audit.append(f"paid {n}")


@dataclass
class Account:
    cents: int

    def __post_init__(self) -> None:
        self.limit = 100

    @cached_property
    def euros(self) -> float:
        return self.cents / 100


class Bank(Audited, StateMachine):
    total = 10
    accounts: list[Account] = [Account(50)]  # noqa: RUF012

    @query
    def read(self) -> tuple[int, list[str]]:
        return self.total, self.audit

    @command
    def assign_in_class(self) -> None:
        type(self).total = 1

    @command
    def append_in_class(self) -> None:
        Bank.audit.append("lost")

    @command
    def annotate(self, name: str) -> float:
        setattr(self.accounts[0], name, 7)
        return self.accounts[0].euros


def test_fields_of_a_mixin_survive_a_restart() -> None:
    harness = Harness(Bank)
    harness.call("pay", 5)
    harness.restart()
    assert harness.call("read") == [15, ["paid 5"]]
    assert Audited.audit == Bank().audit == []


@pytest.mark.parametrize(("method", "arguments", "output"), [
    ("assign_in_class", (), "would change the class on one member only"),
    ("append_in_class", (), "is only the initial value: use self.audit"),
    ("annotate", ("note",), "would lose the attribute note: declare it as a field of Account"),
    ("annotate", ("limit",), "would lose the attribute limit"),
])  # fmt: skip
def test_change_outside_the_fields_fails_in_a_unit_test_and_on_a_leader(
    method: str, arguments: tuple[str, ...], output: str
) -> None:
    assert output in Harness(Bank).call(method, *arguments).message
    with pytest.raises(TypeError, match=output):
        getattr(Bank(), method)(*arguments)


def test_derived_attributes_of_a_dataclass_are_allowed() -> None:
    assert Bank().annotate("cents") == 0.07


def test_command_cannot_delete_a_field() -> None:
    class Basket(StateMachine):
        items: list[str]

        @command
        def clear(self) -> None:
            self.items.clear()
            del self.items

    with pytest.raises(TypeError, match=r"Basket\.items cannot be deleted"):
        Basket().clear()
