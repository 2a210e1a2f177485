"""Every method of the ``World`` interfaces is used by a contract test."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from tercet.net import world as interfaces
from tercet.net.world import World

from tests.support.contract.machines import Body, Machine
from tests.support.simulated_host import run_in_world

#: The callers of a ``World`` implement these protocols; the host does not.
_NOT_OF_THE_HOST = (interfaces.Receiver, interfaces.UserCall)
#: Only real hosts implement these, so there is nothing to compare. Their tests use real sockets.
_ONLY_REAL = (interfaces.DetachedConnection, interfaces.SpanExporter)
#: Only the simulator implements this, for its checkers.
_ONLY_SIMULATED = (interfaces.MemberObserver,)
_INTERFACES = [
    value
    for value in vars(interfaces).values()
    if getattr(value, "_is_protocol", False)
    and value.__module__ == interfaces.__name__
    and value not in (*_NOT_OF_THE_HOST, *_ONLY_REAL, *_ONLY_SIMULATED)
]


class _Recorder:
    """Forwards to an implementation of ``interface``, and adds "Interface.method" to ``used``."""

    def __init__(self, target: object, interface: type, used: set[str]) -> None:
        self._target = target
        self._interface = interface
        self._used = used

    def __getattr__(self, name: str) -> Any:
        self._used.add(f"{self._interface.__name__}.{name}")
        value = getattr(self._target, name)
        declared = getattr(self._interface, name)
        returned = get_type_hints(declared).get("return") if inspect.isfunction(declared) else None
        if returned not in _INTERFACES:
            return value

        def call(*args: Any, **kwargs: Any) -> _Recorder:
            return _Recorder(value(*args, **kwargs), returned, self._used)

        async def call_async(*args: Any, **kwargs: Any) -> _Recorder:
            return _Recorder(await value(*args, **kwargs), returned, self._used)

        return call_async if inspect.iscoroutinefunction(declared) else call


def _contract_tests() -> Iterator[Callable[[Machine], None]]:
    """Yield the tests of the interfaces themselves. The TLS tests reach them only through other code."""
    for path in sorted(Path(__file__).parent.glob("test_*.py")):
        if path.stem.startswith("test_tls"):
            continue
        module = importlib.import_module(f".{path.stem}", __package__)
        for name, test in vars(module).items():
            if name.startswith("test_") and list(inspect.signature(test).parameters) == ["machine"]:
                yield test


@pytest.mark.costly
def test_every_method_of_the_world_has_a_contract_test() -> None:
    used: set[str] = set()

    def run(body: Body) -> None:
        def recorded(world: World) -> Awaitable[None]:
            recorders: dict[str, Any] = {
                name: _Recorder(getattr(world, name), interface, used)
                for name, interface in get_type_hints(World).items()
                if interface in _INTERFACES
            }
            recorders["new_waker"] = lambda: _Recorder(world.new_waker(), interfaces.IoWaker, used)
            recorders["open_log"] = lambda *args: _Recorder(world.open_log(*args), interfaces.LogFile, used)
            return body(replace(world, **recorders))

        run_in_world(recorded, seed=11)

    for test in _contract_tests():
        test(Machine(run, "/"))
    declared = {
        f"{interface.__name__}.{name}"
        for interface in _INTERFACES
        for name in vars(interface)
        if not name.startswith("_")
    }
    assert "BackendView.scan" in declared
    assert sorted(declared - used) == []
