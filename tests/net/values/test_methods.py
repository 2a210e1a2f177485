"""A decorated method is an ordinary method, and an alias in its types is the type itself."""

import inspect
import pickle
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import wraps
from typing import Annotated, Any, Literal, TypeVar
from unittest.mock import create_autospec

import msgspec
import pydantic
import pytest
from typing_extensions import TypeAliasType

import tercet
from tercet.net.statemachine.classes.definition import definition_for_member, definition_of
from tercet.net.values.aliases import without_aliases

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import deploy, read, release

T = TypeVar("T")


class Store(tercet.StateMachine):
    edits: list[str]

    @tercet.command(formerly={"edit": "text"})
    def commit(self, edit: str, *, times: int = 1) -> int:
        """Add an edit."""
        self.edits += [edit] * times
        return len(self.edits)


class Board:
    @tercet.remote
    async def commit(self, edit: str, *, times: int = 1) -> int:
        """Add an edit."""
        return times

    @tercet.remote
    async def follow(self) -> AsyncIterator[str]:
        yield ""


@pytest.mark.parametrize("kind", [Store, Board, type("Sub", (Store,), {}), type("Sub", (Board,), {})])
async def test_method_can_be_inspected_and_mocked(kind: Any) -> None:
    is_async = issubclass(kind, Board)
    assert (kind.commit.__name__, inspect.getdoc(kind.commit)) == ("commit", "Add an edit.")
    assert str(inspect.signature(kind.commit)) == "(self, edit: str, *, times: int = 1) -> int"
    assert inspect.iscoroutinefunction(kind.commit) is is_async
    assert inspect.isasyncgenfunction(Board.follow)

    commit = create_autospec(kind, instance=True).commit
    commit.return_value = 7
    assert (await commit("draw") if is_async else commit("draw")) == 7
    commit.assert_called_once_with(edit="draw")
    with pytest.raises(TypeError, match="missing a required argument"):
        commit()


def test_command_can_be_called_through_its_class() -> None:
    class Twice(Store):
        @tercet.command
        def commit(self, edit: str) -> int:
            return Store.commit(self, edit, times=2)

    assert Store.commit(Store(), "a") == 1
    assert Twice().commit("a") == 2
    with pytest.raises(TypeError, match="is no command of Twice"):
        Store.commit(Twice(), "a")


def test_abstract_method_stays_abstract() -> None:
    class Device(ABC):
        @tercet.remote
        @abstractmethod
        async def switch_off(self) -> None: ...

    class Base(tercet.StateMachine):
        @tercet.command
        @abstractmethod
        def reset(self) -> None: ...

    for create in (Device, Base, lambda: definition_for_member(Base)):
        with pytest.raises(TypeError, match="abstract"):
            create()
    with pytest.raises(TypeError, match=r"Shop\.reset implements an abstract command"):
        type("Shop", (Base,), {"reset": lambda self: None})


@pytest.mark.parametrize(
    ("decorator", "method"), [(tercet.query, Store.commit), (tercet.remote, Board.commit)]
)
def test_second_decorator_is_refused(decorator: Any, method: Any) -> None:
    with pytest.raises(TypeError, match="declared twice"):
        decorator(method)


class SubStore(Store): ...


class SubBoard(Board): ...


@pytest.mark.parametrize("kind", [Store, Board, SubStore, SubBoard])
def test_method_is_pickled_by_its_name(kind: Any) -> None:
    assert vars(pickle.loads(pickle.dumps(kind.commit))) == vars(kind.commit)


def test_decorator_above_a_command_is_refused() -> None:
    def traced(function: Any) -> Any:
        return wraps(function)(lambda *args: function(*args))

    with pytest.raises(TypeError, match=r"Traced\.reset has a decorator above"):

        class Traced(tercet.StateMachine):
            @traced
            @tercet.command
            def reset(self) -> None: ...


def test_method_that_wraps_one_of_another_class_belongs_to_its_own() -> None:
    declaration = Board.commit.declaration

    class Proxy:
        @tercet.remote
        @wraps(Board.commit)
        async def commit(self, edit: str, *, times: int = 1) -> int:
            return 0

    assert Proxy.commit.service == "Proxy" and Proxy.commit.declaration != declaration


def alias(target: Any, *parameters: Any) -> Any:
    return TypeAliasType("Alias", target, type_params=parameters)


POSITIVE = msgspec.Meta(gt=0)


@pytest.mark.parametrize(("annotation", "written_out"), [
    (alias(alias(int) | None), int | None),
    (dict[alias(str), alias(list[T], T)[alias(None)]], dict[str, list[type(None)]]),
    (alias(tuple[T, ...], T)[Literal["a"]], tuple[Literal["a"], ...]),
    (Annotated[alias(int), POSITIVE], Annotated[int, POSITIVE]),
    (pydantic.JsonValue, pydantic.JsonValue),
])  # fmt: skip
def test_alias_is_written_out_at_every_level(annotation: Any, written_out: Any) -> None:
    assert without_aliases(annotation) == written_out


@dataclass
class Line:
    text: str


def machine(spell: Any) -> Any:
    """Return a state machine whose annotations have passed through ``spell``."""

    class Log(tercet.StateMachine):
        names: spell(list[str])
        lines: spell(tercet.Table[spell(tuple[str, int]), Line])
        mail: spell(tercet.JobTable[spell(int), Line])
        online: spell(tercet.Table[str, int]) = tercet.presence(Board, on_change="add")

        @tercet.command
        def add(self, name: spell(str)) -> spell(list[Line]):
            self.lines[name, 1] = Line(name)
            return list(self.lines.values())

    return Log


def test_alias_declares_any_field_of_a_state_machine() -> None:
    aliased = machine(alias)
    assert definition_of(aliased).schema == definition_of(machine(lambda kind: kind)).schema
    assert aliased().add("a") == [Line("a")]


def test_alias_declares_the_items_of_a_stream_and_held() -> None:
    class Agent:
        @tercet.remote
        async def follow(self, held: alias(tercet.LockHandle)) -> alias(AsyncIterator[T], T)[Line]:
            yield Line("a")

    signature = Agent.follow.signature
    assert signature.decode_result(signature.encode_result(Line("a"))) == Line("a")


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"


class Cash(pydantic.BaseModel):
    kind: Literal["cash"] = "cash"


class Coin(pydantic.BaseModel):
    kind: Literal["coin"] = "coin"


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the type statement")
def test_alias_of_a_union_may_be_an_alternative_of_another() -> None:
    names = {"Card": Card, "Cash": Cash}
    exec("type Payment = Card | Cash\ntype Maybe[T] = T | None", names)
    aliases: Any = names
    assert without_aliases(aliases["Payment"] | Coin) == Card | Cash | Coin
    assert without_aliases(aliases["Maybe"][Card] | str) == Card | None | str


NESTED = Annotated[int | None, msgspec.Meta(title="count")] | str


@pytest.mark.parametrize(("old", "new"), [(NESTED, int | None | str), (int | None | str, NESTED)])
def test_stored_union_is_the_same_with_or_without_nesting(old: Any, new: Any) -> None:
    # Version 0.3 has stored a nested union for some generic aliases.
    harness = Harness(release({"data": old}, data=1))
    deploy(harness, release({"data": new}, data=2))
    assert read(harness) == 1
