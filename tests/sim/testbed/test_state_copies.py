"""The copies of an exposed state compare as their originals do, or raise an error."""

from __future__ import annotations

import queue
import threading
from array import array
from collections import OrderedDict, UserList
from dataclasses import dataclass, field
from types import MappingProxyType, SimpleNamespace

import msgspec
import pydantic
import pytest
from google.protobuf.wrappers_pb2 import Int64Value

from tercet.sim.testbed.state_copies import Copier
from tercet.sim.testbed.state_snapshots import Snapshots


class Hidden:
    def __init__(self, value):
        self._value = value

    @property
    def value(self):
        return self._value


class HiddenValue(Hidden):
    def __init__(self, value):
        super().__init__(value)
        self._lock = threading.Lock()

    def __eq__(self, other):
        return self.value == other.value


class Log(Hidden):
    def __len__(self):
        return len(self._value)

    def __contains__(self, item):
        return item in self._value


@dataclass(slots=True)
class Stamped:
    value: int
    stamp: object = field(default_factory=object, compare=False)


@dataclass(frozen=True, slots=True)
class Frozen:
    value: object


class Struct(msgspec.Struct):
    value: int


class Model(pydantic.BaseModel):
    value: int


class Failure(Exception):
    pass


class Commit:
    pass


class Abort:
    pass


class Waiter:
    def __init__(self):
        self.lock = threading.Lock()


class OwnQueue(queue.SimpleQueue):
    pass


COPIER = Copier()


def snapshot(value):
    return Snapshots(lambda definition: definition).fields({"value": value})


def copy(value):
    return COPIER.state(snapshot(value)).value


VALUES = {
    "protobuf": lambda n: Int64Value(value=n),
    "array": lambda n: array("q", [n]),
    "library list": lambda n: UserList([n]),
    "private attribute": Hidden,
    "own comparison": HiddenValue,
    "dataclass": Stamped,
    "frozen key": lambda n: {Frozen(Frozen(n)): 1},
    "struct": Struct,
    "model": lambda n: Model(value=n),
    "exception": Failure,
    "object of another class": lambda n: (Commit, Abort)[n](),
    "class": lambda n: (Commit, Abort)[n],
    "function": lambda n: (snapshot, len)[n],
    "order": lambda n: OrderedDict.fromkeys([n, 1 - n]),
    "keys": lambda n: {n: 0}.keys(),
    "values": lambda n: {0: n}.values(),
    "proxy": lambda n: MappingProxyType({0: n}),
    "range": range,
    "complex": complex,
    "memoryview": lambda n: memoryview(bytes([n])),
    "namespace": lambda n: SimpleNamespace(_value=n),
}


@pytest.mark.parametrize("kind", VALUES)
def test_copies_are_equal_only_if_their_originals_are(kind):
    create = VALUES[kind]
    assert [copy(create(0))] == [copy(create(0))]
    assert [copy(create(0))] != [copy(create(1))]
    assert snapshot(create(0)) != snapshot(create(1))


@pytest.mark.parametrize("kind", ["protobuf", "array", "own comparison", "dataclass", "struct", "model"])
def test_copy_of_a_value_equals_the_original(kind):
    assert copy(VALUES[kind](1)) == VALUES[kind](1)


def test_copy_does_not_change_with_its_original():
    original = [array("q", [1]), HiddenValue([1]), Log([1])]
    taken = snapshot(original)
    for part in (original[0], original[1].value, original[2].value):
        part.append(2)
    numbers, entry, log = Copier().state(taken).value
    assert (list(numbers), entry.value, log.value, len(log), 1 in log) == ([1], [1], [1], 1, True)


NOT_COPIED = {
    "queue": queue.Queue,
    "generator": lambda: (n for n in ()),
    "closure": lambda n=1: lambda: n,
    "method": lambda: Hidden(1).__init__,
    "attribute": Waiter,
    "native base": OwnQueue,
    "member of a set": lambda: {threading.Lock(), threading.Lock()},
    "key with a lock": lambda: {Waiter(): 1, Waiter(): 2},
    "keys with equal data": lambda: {Hidden(1), Hidden(1)},
    "unhashable pair": lambda: {1: []}.items(),
    "part of a value": lambda: Frozen(threading.Lock()),
}


@pytest.mark.parametrize("kind", NOT_COPIED)
def test_comparing_what_cannot_be_copied_raises(kind):
    create = NOT_COPIED[kind]
    assert snapshot(create()) == snapshot(create())  # so it starts no check after each step
    with pytest.raises(TypeError, match="cannot be copied"):
        _ = [copy(create())] == [copy(create())]


def test_objects_that_cannot_be_copied_can_be_counted():
    first, second = locks = copy({threading.Lock(), threading.Lock()})
    assert len(locks) == 2
    assert first
    assert repr(first) != repr(second)
    with pytest.raises(TypeError, match="cannot use this set"):
        bool(copy({Hidden(1), Hidden(1)}))


def test_object_without_public_attributes_exposes_its_private_ones():
    assert Snapshots(lambda definition: definition).fields(Hidden(1)) == {"_value": 1}
