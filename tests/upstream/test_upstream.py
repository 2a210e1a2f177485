"""Test the glue code of ``python -m tests.tools upstream``, and run a few of etcd 3.4's v2 tests with it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tercet.core.command import Command, encode_command
from tercet.core.raft.types import Entry
from tercet.core.wire.proto import internal_pb2, rpc_pb2

from . import suite
from .convert_wal import request_of
from tests.support.plugins.software import missing_program

ROBUSTNESS = "TestRobustnessRegression/Issue1"


@pytest.mark.nightly
@pytest.mark.xdist_group("upstream")  # they share the compiled suite
@pytest.mark.needs("etcdctl", "curl", Path("/usr/lib/go/bin/go"))
@pytest.mark.parametrize(("ctl", "test"), [("etcd", "TestV2CurlIssue5182"), ("tercet", "TestCtlV2BackupV3")])
def test_v2_test_of_etcd_passes(tmp_path: Path, ctl: str, test: str) -> None:
    try:
        suite.build("v2")
        commands = suite.programs("v2", "tercet", ctl)
    except suite.SetupError as problem:
        missing_program(str(problem))
    outcome = suite.run_test(suite.SUITES["v2"], test, commands, tmp_path / "log", 240)
    assert outcome.verdict == "pass", (tmp_path / "log").read_text()


@pytest.mark.parametrize(("test", "results", "status"), [
    ("TestA", ["PASS: TestA", "PASS: TestA/x", "SKIP: TestA/y"], "pass"),
    ("TestA", ["PASS: TestA", "SKIP: TestA/y"], "skip"),
    ("TestA", [], "FAIL"),  # a panic, or no such test
    ("TestA", ["FAIL: TestA", "FAIL: TestA/listed_1", "FAIL: TestA/listed_1/x"], "listed"),
    ("TestA", ["FAIL: TestA", "FAIL: TestA/listed_1", "FAIL: TestA/other"], "FAIL"),
    ("TestB", ["FAIL: TestB", "FAIL: TestB/x"], "listed"),
    ("TestB2", ["FAIL: TestB2"], "FAIL"),
    (ROBUSTNESS, [f"PASS: {ROBUSTNESS}"], "FAIL"),  # without watch validation
])  # fmt: skip
def test_only_listed_failures_are_expected(test: str, results: list[str], status: str) -> None:
    outcome = suite.read_outcome(test, "".join(f"--- {result} (1.00s)\n" for result in results), 1.0)
    assert suite.classify(outcome, {"TestA/listed_*": "a reason", "TestB": "a reason"}) == status


def test_suite_without_tests_is_an_error() -> None:
    moved = suite.Suite("kubernetes", "pkg/moved", lambda _: [])
    with pytest.raises(suite.SetupError, match="found no tests in pkg/moved"):
        suite.select_tests(moved, re.compile(""))


def test_expected_failures_depend_on_the_programs() -> None:
    assert set(suite.expected_failures("e2e", "etcd", "etcd")) == {"TestEtcdExampleConfig"}
    assert "TestCtlV2Backup" in suite.expected_failures("v2", "tercet", "etcd")
    assert suite.expected_failures("v2", "tercet", "tercet") == {}
    assert "TestCtlV3AuthCertCN" not in suite.expected_failures("e2e", "tercet", "etcd")
    for server in ("tercet", "etcd"):
        assert "TestCtlV3AuthCertCN" in suite.expected_failures("e2e", server, "tercet")


@pytest.mark.costly
def test_lease_expiry_converts_to_a_revocation_only_in_its_term() -> None:
    expiry = internal_pb2.LeaseExpire(ID=7, term=3).SerializeToString()
    data = encode_command(Command.LEASE_EXPIRE, 1, 1, expiry)
    revocation = rpc_pb2.LeaseRevokeRequest(ID=7).SerializeToString()
    assert request_of(Entry(3, 9, data)) == b"\x4a\x02" + revocation  # field 9, two bytes
    assert request_of(Entry(4, 9, data)) == b""
