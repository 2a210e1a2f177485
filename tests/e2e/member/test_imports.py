"""Check the modules that a member and the tools import. Imports take most of the time of their starts."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tercet

from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, TIMEOUT, UTL, Cluster, Member, environment

pytestmark = pytest.mark.costly

#: Neither a member with default flags nor a command of these tests needs them.
OPTIONAL = (
    "asyncio", "cronsim", "cryptography", "dns", "jwt", "opentelemetry", "pydantic", "rich", "tercet.reports",
    "tercet.sim", "yaml",
)  # fmt: skip


def with_import_log(program: list[str]) -> list[str]:
    """Return a command line of Python that reports each import on standard error."""
    return [sys.executable, "-X", "importtime", *program[1:]]


def imported(log: str, packages: tuple[str, ...]) -> list[str]:
    """Return the modules of ``packages`` that the standard error of ``with_import_log`` names."""
    modules = re.findall(r"^import time: +\d+ \| +\d+ \| +(\S+)$", log, re.MULTILINE)
    prefixes = tuple(f"{package}." for package in packages)
    return [module for module in modules if f"{module}.".startswith(prefixes)]


def imports_of(program: list[str], *arguments: object, status: int = 0) -> str:
    """Run a tool, which must exit with ``status``, and return its standard error."""
    command = [*with_import_log(program), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=TIMEOUT)
    assert done.returncode == status, done.stderr
    assert imported(done.stderr, ("tercet.net.cli",))
    return done.stderr


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    cluster = Cluster(tmp_path_factory.mktemp("imports"))
    [member] = cluster.members
    member.program = with_import_log(member.program)
    with cluster:
        yield member


def test_member_does_not_import_what_its_flags_leave_unused(member: Member) -> None:
    unused = ("tercet.net.client.rpc.client", "tercet.net.proxies.v2.server")
    assert imported(member.log, ("tercet.net.member",))
    assert imported(member.log, OPTIONAL + unused) == []


def test_requests_make_a_member_import_no_code(member: Member) -> None:
    """An import would stall the event loop, and could load the files of an upgrade."""
    with tercet.connect_sync(member.endpoint, secret=False, timeout=TIMEOUT) as db:
        db.put("key", "value")
        with db.lock("lock"), db.watch("key", since=1) as events:
            assert next(iter(events)).value == "value"
    assert member.status()
    assert member.apply_versions()  # reads /metrics
    _, marker, later = member.log.partition('"msg":"listening"')
    assert marker
    assert imported(later, ("prometheus_client", "tercet", "wsproto")) == []


def test_lock_imports_nothing_of_a_member(member: Member) -> None:
    log = imports_of(CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", member.endpoint, "lock", "name", "true")
    unused = ("h11", "prometheus_client", "tercet.net.statemachine", "tercet.net.telemetry.log")
    assert imported(log, OPTIONAL + unused) == []


def test_snapshot_commands_import_only_what_they_use(member: Member, tmp_path: Path) -> None:
    file = tmp_path / "a.db"
    unused = (*OPTIONAL, "lmdb", "tercet.net.statemachine")
    log = imports_of(CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", member.endpoint, "snapshot", "save", file)
    assert imported(log, (*unused, "dataclasses", "msgspec", "trio")) == []
    log = imports_of(UTL, "snapshot", "status", file)
    assert imported(log, (*unused, "trio")) == []
    log = imports_of(UTL, "snapshot", "restore", file, "--data-dir", tmp_path / "restored")
    assert imported(log, unused) == []


def test_machine_export_needs_no_event_loop(member: Member, tmp_path: Path) -> None:
    words = ("machine", "export", "absent", tmp_path / "a.jsonl")
    log = imports_of(CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", member.endpoint, *words, status=1)
    assert "no state machine 'absent' is active" in log
    assert imported(log, (*OPTIONAL, "tercet.net.statemachine.classes", "trio")) == []
