"""The buffer of a large value is used again, but never while something refers to that value."""

from __future__ import annotations

from tercet.core.remote.circuit import Circuit, Shared
from tercet.core.remote.frames import Part


def receive(circuit, value):
    circuit._add_part(Part(value[:2]))
    circuit._add_part(Part(value[2:4]))
    return circuit._joined(value[4:])


def test_value_in_use_keeps_its_buffer():
    circuit = Circuit(Shared(), None, 1, "Hub")
    first = receive(circuit, b"first value")
    assert receive(circuit, b"second") == b"second"
    assert first == b"first value"


def test_free_buffer_is_used_again_and_shows_nothing_of_its_last_value():
    circuit = Circuit(Shared(), None, 1, "Hub")
    buffer = receive(circuit, b"a much longer value").obj
    for value in (b"short", b"a value that is longer than either"):
        received = receive(circuit, value)
        assert (received, received.obj is buffer) == (value, True)
        received.release()
