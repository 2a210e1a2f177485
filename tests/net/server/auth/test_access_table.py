"""The table of access holds on a simulated member, and has every RPC, HTTP path, field and parameter."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from typing import Any

import pytest
from google.protobuf.descriptor import Descriptor

from tercet.core.wire.services import METHODS
from tercet.net.config.command_line import parse
from tercet.net.server.console import handler as console
from tercet.net.server.gateway.gateway import ROUTES
from tercet.net.server.http.handlers import OPEN_PATHS
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.world import World

from tests.support.e2e.processes import HOST
from tests.support.net.server.auth.callers import Certificates
from tests.support.net.server.auth.parameters import parameters_of, record_lookups
from tests.support.net.server.auth.rows import method_of
from tests.support.net.server.auth.server import (
    ANONYMOUS_AT_GATEWAY,
    CERTIFICATE_AT_GATEWAY,
    Server,
    member_flags,
    simulated_member,
)
from tests.support.net.server.auth.table import MACHINES, NO_FURTHER_ACCESS, TABLE
from tests.support.paths import ROOT
from tests.support.simulated_host import run_in_world

_ROWS = [row for section in TABLE.values() for row in section.rows]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.mark.parametrize("name", TABLE)
def test_only_allowed_callers_see_or_change_anything(
    name: str, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    looked_up = record_lookups(monkeypatch)
    section = TABLE[name]
    # A simulated member has no metrics. ``tests/e2e/access/test_access_table.py`` has that row.
    section = section._replace(rows=[row for row in section.rows if row.name != "GET /metrics"])
    flags = ["--name=n1", "--data-dir=/data", f"--advertise-client-urls=http://{HOST}:2379", "--enable-ui"]
    config = parse([*flags, "--enable-v2", *member_flags(certificates, 2379, 2381)], {}).config
    if section.api == "machines":
        config = replace(config, machines=tuple(map(definition_of, MACHINES)))
    assert console._page() and console._scripts()  # cached now, because a simulation cannot read real files
    unused_ports = count(3000)

    async def test(world: World) -> list[str]:
        async with simulated_member(world, config, certificates.files):
            server = Server(world, (2379, 2381), certificates, lambda: f"http://{HOST}:{next(unused_ports)}")
            return await server.check(section)

    violations = run_in_world(test)
    assert not violations, "\n".join(violations)
    assert not looked_up - parameters_of(_ROWS), "no row sets these parameters"
    # Otherwise, the handlers have another way to read them, which ``record_lookups`` misses.
    assert not parameters_of(section.rows) - looked_up, "no handler has looked for these parameters"


def test_table_has_every_rpc() -> None:
    """The rows of an RPC also run on each of its gateway paths."""
    assert {method_of(row.name).path for row in _ROWS if row.is_rpc} == METHODS.keys() >= {*ROUTES.values()}


def test_table_has_every_http_path() -> None:
    requests = {tuple(row.name.partition("?")[0].split()) for row in _ROWS if not row.is_rpc}
    assert requests >= {*console.ENDPOINTS, *(("GET", path) for path in OPEN_PATHS)}
    # The other routers have no table, so any text in their code that looks like a path counts as one.
    paths = {path for _, path in requests} | {"/members", "/report"}  # see ``test_access_to_ports.py``
    for package in ("http", "console", "v2"):
        for file in (ROOT / "net/server" / package).glob("*.py"):
            for node in ast.walk(ast.parse(file.read_text())):
                if isinstance(node, ast.Constant) and re.fullmatch(r"/[a-z][\w/-]*", str(node.value)):
                    assert any(path.startswith(node.value) for path in paths), (file.name, node.value)


@pytest.mark.parametrize(("method", "path"), console.ENDPOINTS)
def test_console_endpoint_that_reads_a_body_has_a_row_with_one(method: str, path: str) -> None:
    _, handler = console.ENDPOINTS[method, path]
    source = inspect.getsource(handler)
    bodies = [row.request for row in _ROWS if row.name.partition("?")[0] == f"{method} {path}"]
    assert any(bodies) == ("request.body" in source)
    has_fields = re.search(r"(json|msgpack)\.(decode|loads)|parse_(qs|form)", source)
    assert not has_fields, "each body is one value so far: also check that each field has a row"


def _all_fields(message: Descriptor, found: set[tuple[str, str]]) -> set[tuple[str, str]]:
    """Add the names of the message and the field, for each field at any depth, to ``found``."""
    for field in message.fields:
        if (message.name, field.name) not in found:
            found.add((message.name, field.name))
            if field.message_type is not None:
                _all_fields(field.message_type, found)
    return found


def _set_fields(message: Descriptor, request: Any) -> Iterator[tuple[str, str]]:
    for name, value in request.items():
        if value:
            yield message.name, name
        for item in value if isinstance(value, list) else [value]:
            if isinstance(item, dict):
                yield from _set_fields(message.fields_by_name[name].message_type, item)


def test_every_field_of_a_request_has_a_row_or_gives_no_further_access() -> None:
    listed = {(entry, name) for entry, names in NO_FURTHER_ACCESS.items() for name in names.split()}
    needed = set()
    for path, method in METHODS.items():
        descriptor = method.request.DESCRIPTOR
        missing = _all_fields(descriptor, set())
        for row in _ROWS:
            if row.is_rpc and method_of(row.name) == method:
                missing -= set(_set_fields(descriptor, row.request))
        for message, name in missing:
            entries = listed & {(message, name), (f"{message}/{path.rpartition('/')[2]}", name)}
            assert entries, f"no row of {path} sets {message}.{name}"
            needed |= entries
    assert needed == listed


def test_differences_from_etcd_are_documented() -> None:
    page = (ROOT / "docs/reference/etcd-differences.md").read_text()
    cases = {row.in_etcd.case for row in _ROWS if row.in_etcd} | {
        ANONYMOUS_AT_GATEWAY,
        CERTIFICATE_AT_GATEWAY,
    }
    assert [case for case in cases if f"| {case} |" not in page] == []
