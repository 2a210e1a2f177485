"""Suspend freezegun during a run, whose hosts have virtual clocks."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any


@contextmanager
def without_freezegun() -> Iterator[None]:
    """In the body, give all modules the real functions and classes that an active ``freeze_time`` replaces.

    freezegun has no way to pause, and only the caller of ``freeze_time`` has the object that stops it.
    """
    originals = _originals_by_fake_id()
    fakes = [
        (namespace, name, value)
        for namespace in (_namespaces_with(originals) if originals else ())
        for name, value in namespace.items()
        if id(value) in originals
    ]
    for namespace, name, fake in fakes:
        namespace[name] = originals[id(fake)]
    try:
        yield
    finally:
        for namespace, name, fake in fakes:
            namespace[name] = fake


def _originals_by_fake_id() -> dict[int, object]:
    """Return what each of freezegun's fakes replaces. The result is empty unless freezegun is active."""
    api: Any = sys.modules.get("freezegun.api")
    if not getattr(api, "freeze_factories", None):
        return {}
    originals = {id(api.FakeDate): api.real_date, id(api.FakeDatetime): api.real_datetime}
    for name, value in vars(api).items():
        if name.startswith("fake_"):  # such as ``fake_time``, which replaces ``real_time``
            originals[id(value)] = getattr(api, name.replace("fake_", "real_"))
    return originals


def _namespaces_with(originals: dict[int, object]) -> Iterator[dict[str, Any]]:
    """Yield the variables of each module that has a fake, except for freezegun's own."""
    for name, module in sys.modules.copy().items():
        is_candidate = type(module) is ModuleType and not name.startswith("freezegun")
        if is_candidate and not originals.keys().isdisjoint(map(id, vars(module).values())):
            yield vars(module)
