"""Run a representative subset of etcd's upstream end-to-end suite. ``suite.py`` runs all of it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ..conftest import missing_program
from .suite import PACKAGES, Suite, available, expected_failures

#: One test per area: key-value, TLS, auth, tokens, leases, membership, maintenance, watches, peers, gateway,
#: metrics, JSON.
SERVER_TESTS = (
    "TestCtlV3PutClientTLS", "TestCtlV3AuthCertCN", "TestCtlV3AuthLeaseGrantLeasesJWT",
    "TestCtlV3LeaseKeepAlivePeerTLS", "TestCtlV3MemberRemove", "TestCtlV3Snapshot",
    "TestCtlV3WatchInteractive", "TestEtcdPeerCNAuth", "TestEtcdUnixPeers", "TestGateway",
    "TestV3MetricsSecure", "TestV3CurlTxn", "TestV2CurlIssue5182",
)  # fmt: skip
#: Tests that run with tercetctl against Tercet.
CTL_TESTS = (
    "TestCtlV3AuthLeaseRevoke", "TestCtlV3GetFormat", "TestCtlV3TxnInteractiveSuccess",
    "TestCtlV3SnapshotStatusBeforeRestore", "TestCtlV3MemberUpdate", "TestCtlV2BackupV3",
)  # fmt: skip


@pytest.fixture(scope="module")
def suite(request: pytest.FixtureRequest) -> Iterator[Suite]:
    """Compile the suite and point it at Tercet."""
    if not available():
        missing_program(f"etcd's suite needs the Debian packages {PACKAGES}; see `make test`")
    with Suite(ctl=request.param) as found:
        yield found


@pytest.mark.needs("etcd", "etcdctl", "unshare")
@pytest.mark.parametrize(
    ("suite", "test"),
    [("real", test) for test in SERVER_TESTS] + [("ours", test) for test in CTL_TESTS],
    indirect=["suite"],
    scope="module",
)
def test_upstream_test_passes(suite: Suite, test: str) -> None:
    outcome = suite.run(test)
    assert outcome.verdict == "pass", outcome.output


@pytest.mark.needs("etcd", "etcdctl", "unshare")
@pytest.mark.parametrize("suite", ["real"], indirect=True, scope="module")
def test_every_expected_failure_exists_and_has_a_reason(suite: Suite) -> None:
    reasons = expected_failures(ctl="ours")
    assert [name for name in reasons if name not in suite.names()] == []
    assert all(len(reason) > 20 for reason in reasons.values())
