"""The parameters of HTTP requests: those that the rows of the table of access set, and those that are read.

The handlers declare no parameters. So the table's test records each name that they look up.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

import pytest

from tercet.net.server.http.handlers import Request
from tercet.net.server.v2 import keys

from .rows import Row


class Parameter(NamedTuple):
    path: str  # ``KEYS_PATH`` stands for all keys of the v2 API
    name: str


class _RecordingParameters(dict[str, Any]):
    def __init__(self, values: Mapping[str, Any], path: str, looked_up: set[Parameter]) -> None:
        super().__init__(values)
        self._path = path
        self._looked_up = looked_up

    def __contains__(self, name: object) -> bool:
        self._looked_up.add(Parameter(self._path, str(name)))
        return super().__contains__(name)

    def __getitem__(self, name: str) -> Any:
        self._looked_up.add(Parameter(self._path, name))
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        self._looked_up.add(Parameter(self._path, name))
        return super().get(name, default)


def record_lookups(monkeypatch: pytest.MonkeyPatch) -> set[Parameter]:
    """Return a set that gains each parameter for which a handler looks, whether or not its request has it."""
    looked_up: set[Parameter] = set()
    initialize = Request.__init__
    parse_form = vars(keys)["parse_form"]

    def initialize_and_record(request: Request, *arguments: Any, **named: Any) -> None:
        initialize(request, *arguments, **named)
        request.query = _RecordingParameters(request.query, request.path, looked_up)

    def parse_form_and_record(*texts: str) -> dict[str, str]:
        return _RecordingParameters(parse_form(*texts), keys.KEYS_PATH, looked_up)

    monkeypatch.setattr(Request, "__init__", initialize_and_record)
    monkeypatch.setattr(keys, "parse_form", parse_form_and_record)
    return looked_up


def parameters_of(rows: Iterable[Row]) -> set[Parameter]:
    """Return the parameters that have a value in a query, or in a form of the v2 API."""
    found = set()
    for row in rows:
        if not row.is_rpc:
            path, _, query = row.name.split()[1].partition("?")
            if path.startswith(keys.KEYS_PATH):
                assert isinstance(row.request, bytes)
                path = keys.KEYS_PATH
                query += f"&{row.request.decode()}"
            found |= {Parameter(path, name) for name, _ in parse_qsl(query)}
    return found
