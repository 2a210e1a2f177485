"""A ``str`` where ``bytes`` is declared is an error. JSON would decode it as base64, into other bytes."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple, NewType, TypedDict

import msgspec
import pydantic
import pytest

import tercet
from tercet.net.values.arguments import encode_arguments, json_decoder_for
from tercet.net.values.codec import to_json

from tests.support.net.statemachine.edits import VALUE_PLACES, Store, Typed
from tests.support.net.statemachine.harness import Harness

TEXTS = ["password", ""]  # they are valid base64


@dataclass
class Tree:
    label: str
    blob: bytes
    children: "list[Tree]"


class Pair(NamedTuple):
    label: str
    blob: bytes


class Entry(TypedDict):
    blob: bytes


class Renamed(msgspec.Struct, rename="upper"):
    blob: bytes


class Binary(msgspec.Struct, tag=True):
    content: bytes


class Plain(msgspec.Struct, tag=True):
    content: str


class BinaryRow(msgspec.Struct, tag=True, array_like=True):
    label: str
    content: bytes


class PlainRow(msgspec.Struct, tag=True, array_like=True):
    label: str
    content: str


class Model(pydantic.BaseModel):
    blob: bytes


#: Declared types, each with a function that puts its argument where the type has ``bytes``.
PLACES: list[tuple[Any, Callable[[Any], Any]]] = [
    (bytes, lambda blob: blob),
    (bytes | None, lambda blob: blob),
    (NewType("Digest", bytes), lambda blob: blob),
    (list[Annotated[bytes, msgspec.Meta(title="blob")]], lambda blob: [blob]),
    (list[bytes], lambda blob: (b"first", blob)),
    (Sequence[bytes], lambda blob: [blob]),
    (frozenset[bytes], lambda blob: frozenset([blob])),
    (tuple[bytes, ...], lambda blob: (blob,)),
    (tuple[str, bytes], lambda blob: ("text", blob)),
    (dict[str, bytes], lambda blob: {"text": blob}),
    (dict[bytes, str], lambda blob: {blob: "text"}),
    (Tree, lambda blob: Tree("text", b"", [Tree("text", blob, [])])),
    (Tree, lambda blob: {"label": "text", "blob": blob, "children": []}),
    (Pair, lambda blob: Pair("text", blob)),
    (Entry, lambda blob: {"blob": blob}),
    (Renamed, Renamed),
    (list[Binary | Plain], lambda blob: [Plain("text"), Binary(blob)]),
    (list[BinaryRow | PlainRow], lambda blob: [PlainRow("text", "text"), BinaryRow("text", blob)]),
    (Model, lambda blob: Model.model_construct(blob=blob)),
    (Model, lambda blob: {"blob": blob}),
]


def taking(kind: Any) -> Callable[..., None]:
    def take(self: object, label: str, value: Any) -> None: ...

    take.__annotations__["value"] = kind
    return take


@pytest.mark.parametrize(("kind", "wrap"), PLACES)
@pytest.mark.parametrize("for_timer", [False, True])
def test_argument_takes_bytes_but_no_text(kind: Any, wrap: Callable[[Any], Any], for_timer: bool) -> None:
    take = taking(kind)
    assert "cGlu" in encode_arguments(take, ["text", wrap(b"pin")], {}, for_timer=for_timer)
    for text in TEXTS:
        message = f"the argument value of .*take has the str {text!r} where bytes is declared"
        with pytest.raises(TypeError, match=message):
            encode_arguments(take, ["text", wrap(text)], {}, for_timer=for_timer)
        with pytest.raises(TypeError, match=message):
            encode_arguments(take, ["text"], {"value": wrap(text)}, for_timer=for_timer)
    with pytest.raises(msgspec.ValidationError):  # the member rejects a text that is not base64
        json_decoder_for(take, "value")(to_json(wrap("hello")))


@pytest.mark.parametrize("kind", [bytes, bytes | None])
def test_parameter_for_bytes_also_takes_no_text_that_is_not_base64(kind: Any) -> None:
    with pytest.raises(TypeError, match="the str 'hello' where bytes is declared"):
        encode_arguments(taking(kind), ["text", "hello"], {})


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_other_binary_types_take_no_text(kind: type) -> None:
    with pytest.raises(TypeError, match="where bytes is declared"):
        encode_arguments(taking(kind), ["text", "password"], {})


@pytest.mark.parametrize(("kind", "_wrap"), PLACES)
@pytest.mark.parametrize("value", [7, [], [7, 7, 7], {}])
def test_other_wrong_types_are_left_to_the_member(kind: Any, _wrap: object, value: object) -> None:
    encode_arguments(taking(kind), ["text", value], {})


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Renamed, ["text"]), (BinaryRow, {"content": "text"}), (Tree, ["text", "text"]), (Binary, "text")],
)
def test_text_in_another_kind_of_container_is_left_to_the_member(kind: Any, value: object) -> None:
    encode_arguments(taking(kind), ["text", value], {})


class Vault(tercet.StateMachine):
    @tercet.command
    def keep(self, blob: bytes) -> int:
        return len(blob)

    @tercet.command
    def give(self, text: str) -> bytes:
        return text  # type: ignore[return-value]


def test_result_takes_no_text_but_a_call_by_name_takes_base64() -> None:
    harness = Harness(Vault)
    assert "bytes" in harness.call("give", "password").message
    assert harness.call("keep", "cGlu") == 3


@pytest.mark.parametrize("place", [*VALUE_PLACES, "job", "job key", "table key"])
def test_text_is_not_stored_as_bytes(place: str) -> None:
    store = Store(place, Typed(bytes, "password"))
    assert "TypeError" in store.write(Harness(store.machine)).message
