"""Replay the recorded cases against Tercet and compare its responses with real etcd's, byte for byte."""

from __future__ import annotations

import base64
import json
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.golden.recorder.normal import Norm
from tests.support.golden.replay import (
    DOC_TEST_PORTS,
    PORT_OFFSETS,
    RECORDINGS,
    RECORDINGS_34,
    differences,
    free_ports,
    read,
    replay,
)
from tests.support.plugins.tiers import nightly, nightly_except

#: Each group uses a fresh server or cluster. `c3_` groups use etcdctl, `h3_` groups use the JSON gateway, and
#: `m3_` groups use both.
GROUPS = (
    "c3_watch", "c3_member_life", "c3_misc", "m3_auth", "c3_lock", "c3_cluster", "c3_lease", "c3_mirror",
    "h3_watch", "c3_snapshot", "c3_kv", "c3_compact", "c3_auth_enable", "c3_tls", "c3_downgrade", "h3_lease",
    "h3_cluster", "h3_concurrency", "h3_swagger", "m3_txn", "m3_kv", "m3_lease", "m3_http", "m3_json",
    "m3_corrupt", "m3_quota", "m3_limits", "m3_cluster", "m3_tls", "m3_mutual", "m3_spelling", "m3_variables",
)  # fmt: skip
#: CI omits the groups that mostly check etcdctl itself, or whose RPCs another group also calls.
NIGHTLY_GROUPS = {
    "c3_member_life", "c3_misc", "c3_cluster", "c3_lease", "c3_mirror", "c3_snapshot", "c3_kv", "c3_tls",
    "h3_cluster", "m3_tls", "m3_spelling", "m3_variables",
}  # fmt: skip
#: The gateway groups that are also replayed with ``--reported-version``, against the recordings of etcd 3.4.
GROUPS_34 = ("h3_lease", "m3_http", "m3_json", "m3_corrupt", "h3_concurrency", "h3_swagger")
MAX_DISAGREEMENT_RATIO = 0.03

pytestmark = pytest.mark.needs("etcdctl", "etcdctl37", "etcdutl37")


@pytest.fixture(scope="module")
def recorded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record the groups of the selected tests against Tercet."""
    selected = [item for item in request.session.items if item.path == request.path]
    groups = [item.callspec.params["group"] for item in selected if "recorded" in item.fixturenames]
    directory = tmp_path_factory.mktemp("golden")
    replay(directory, groups, "--etcd", f"{shlex.quote(sys.executable)} -m tercet")
    return directory


def disagreements() -> dict[str, str]:
    """Return the cases in which Tercet intentionally differs from etcd, with the reasons."""
    found: dict[str, str] = json.loads(Path(__file__).with_name("disagreements.json").read_text())
    return found


@pytest.mark.parametrize("group", nightly_except(GROUPS, set(GROUPS) - NIGHTLY_GROUPS))
def test_responses_match_etcd(recorded: Path, group: str) -> None:
    differing, listed = differences(recorded, group), disagreements()
    assert {name: pair for name, pair in differing.items() if name not in listed} == {}
    assert [name for name in read(RECORDINGS, group) if name in listed and name not in differing] == []


@pytest.mark.parametrize("groups", [("m3_http", "m3_json"), nightly(GROUPS_34)], ids=["sample", "all"])
def test_gateway_matches_etcd_34_when_that_version_is_reported(tmp_path: Path, groups: Sequence[str]) -> None:
    server = f"{shlex.quote(sys.executable)} -m tercet --reported-version=3.4.35"
    replay(tmp_path, groups, "--etcd", server, "--etcdctl", "etcdctl")
    differing = [name for group in groups for name in differences(tmp_path, group, RECORDINGS_34)]
    assert differing == ["m3_http/with-token-bearer"]  # Tercet always accepts the Bearer scheme


def test_disagreements_are_few_and_each_has_a_case_and_a_reason() -> None:
    cases, listed = read(RECORDINGS), disagreements()
    assert [name for name in listed if name not in cases] == []
    assert min(map(len, listed.values())) > 10
    assert len(listed) <= MAX_DISAGREEMENT_RATIO * len(cases)


def test_recorder_ports_exclude_those_of_the_documentation_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clusters of the README and runbook tests run concurrently with the recorders."""
    monkeypatch.setattr(os, "getpid", lambda: 15)  # start the search just below those ports
    with ExitStack() as held:
        bases = free_ports(8, held)
    assert bases[0] < min(DOC_TEST_PORTS) < bases[-1]
    assert DOC_TEST_PORTS.isdisjoint(base + offset for base in bases for offset in PORT_OFFSETS)


@pytest.mark.parametrize("form", ["%x", "%16x", "%016x", "%d"])
def test_normalizer_replaces_an_id_in_every_format(form: str) -> None:
    """etcdctl pads IDs with spaces, and 1 cluster in 16 has an ID of 15 digits or fewer."""
    norm = Norm()
    norm.add_id(0xABCDEF0123, "<ID>")
    for text in ("updated in cluster %s\n", "id: %s, abcdef0123456789 stays"):
        assert norm.literal(text % (form % 0xABCDEF0123), set()) == text % "<ID>"


@pytest.mark.parametrize("digits", range(12, 17))
@pytest.mark.parametrize(
    "form", ["lease %x granted", "%x", "mylock/%x", '{"lease":"%d"}', '{"ID": %d,', "64 mylock/%x"]
)
def test_normalizer_replaces_short_lease_ids(digits: int, form: str) -> None:
    """In 1 cluster of 128, lease IDs have 14 digits or fewer and are printed without padding."""
    lease = int("7a1fffc199c0632d"[-digits:], 16)
    text = form.removeprefix("64 ") % lease
    if form.startswith("64 "):
        text = f'"{base64.b64encode(text.encode()).decode()}"'
    norm = Norm()
    assert norm.scan(text) == [(1, lease)]
    found, _ = norm.text(text)
    assert "<LEASE_ID_1>" in found and f"{lease:x}" not in found
