"""Tests of the requests and output of complete command lines, against a recording server."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import grpc
import pytest

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl import connect
from tercet.net.cli.ctl.commands import lease_keep_alive
from tercet.net.cli.ctl.commands.check import _memory
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.errors import Failure
from tercet.net.cli.ctl.run import run_program

from tests.support.e2e.processes import wait_until
from tests.support.net.cli.ctl.scripted_server import serving, settings

Requests = list[tuple[str, bytes]]


class RecordingServer:
    """A server that records requests and returns empty responses."""

    def __init__(self, capfd: pytest.CaptureFixture[str]) -> None:
        self.requests: Requests = []
        self.endpoint = ""
        self._capfd = capfd

    def __call__(self, method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        self.requests.append((method.rpartition("/")[2], message))
        return b""

    def run(self, *words: str, env: Mapping[str, str] = {}) -> tuple[int, str, str]:
        """Run a command line and return its status, stdout and stderr."""
        status = run_program(ETCDCTL, [*words, f"--endpoints={self.endpoint}"], env)
        return (status, *self._capfd.readouterr())


@pytest.fixture
def desk(capfd: pytest.CaptureFixture[str]) -> Iterator[RecordingServer]:
    made = RecordingServer(capfd)
    with serving(made) as made.endpoint:
        yield made


@pytest.mark.parametrize(
    ("words", "key", "end"),
    [
        (("a",), b"a", b""),
        (("a", "c"), b"a", b"c"),
        (("a", "--prefix"), b"a", b"b"),
        (("a", "--from-key"), b"a", b"\0"),
        (("",), b"\0", b""),
        (("", "c"), b"\0", b""),
        (("", "--prefix"), b"\0", b"\0"),
        (("", "--from-key"), b"\0", b"\0"),
        (("", "c", "--prefix"), b"\0", b"\0"),
    ],
)
def test_permission_arguments_map_to_key_range(
    desk: RecordingServer, words: tuple[str, ...], key: bytes, end: bytes
) -> None:
    assert desk.run("role", "grant-permission", "r", "read", *words)[0] == 0
    assert desk.run("role", "revoke-permission", "r", *words)[0] == 0
    (_, granted), (_, revoked) = desk.requests
    permission = rpc.AuthRoleGrantPermissionRequest.FromString(granted).perm
    assert (permission.key, permission.range_end) == (key, end)
    request = rpc.AuthRoleRevokePermissionRequest.FromString(revoked)
    assert (request.key, request.range_end) == (key, end)


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (("a", "--prefix", "--from-key"), "--from-key and --prefix flags are mutually exclusive"),
        (("", "c", "--prefix", "--from-key"), "--from-key and --prefix flags are mutually exclusive"),
        (("a", "c", "--prefix", "--from-key"), "unexpected endkey argument with --prefix flag"),
        (("a", "c", "--from-key"), "unexpected endkey argument with --from-key flag"),
    ],
)
def test_conflicting_permission_flags_send_no_request(
    desk: RecordingServer, words: tuple[str, ...], problem: str
) -> None:
    assert desk.run("role", "revoke-permission", "r", *words) == (128, "", f"Error: {problem}\n")
    assert desk.requests == []


def test_write_out_variable_applies_to_every_command(desk: RecordingServer) -> None:
    results = {
        words: desk.run(*words.split(), env={"ETCDCTL_WRITE_OUT": "json"})[:2]
        for words in ("user list", "role get r", "alarm disarm", "get a", "lease list", "member list")
    }
    leases = '{"leases":[]}\n'
    assert results == {words: (0, leases if words == "lease list" else "{}\n") for words in results}


@pytest.mark.parametrize(
    ("words", "calls"),
    [
        ("user list", 1), ("user get a --detail", 1), ("role list", 1), ("role add r", 1), ("lease list", 1),
        ("lease timetolive 1", 1), ("get a", 0), ("put a b", 0), ("member list", 0), ("auth enable", 0),
    ],
)  # fmt: skip
def test_command_timeout_applies_only_to_some_commands(desk: RecordingServer, words: str, calls: int) -> None:
    status, _, _ = desk.run(*words.split(), "--command-timeout=0s")
    assert (status, len(desk.requests)) == (0 if calls else 1, calls)


def test_member_add_prints_peer_urls_as_given(desk: RecordingServer) -> None:
    urls = "http://b:1,http://a:1"
    status, out, _ = desk.run("member", "add", "n", f"--peer-urls={urls}")
    assert status == 0
    assert f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{urls}"\n' in out


def test_empty_user_or_password_skips_authentication(desk: RecordingServer) -> None:
    for user in (":pw", "joe:"):
        assert desk.run("get", "a", f"--user={user}")[0] == 0
    assert [method for method, _ in desk.requests] == ["Range", "Range"]


def test_cluster_endpoints_are_listed_after_the_login(desk: RecordingServer) -> None:
    assert desk.run("endpoint", "health", "--cluster", "--user=joe:pw") == (0, "", "")
    assert [method for method, _ in desk.requests] == ["Authenticate", "MemberList"]


@pytest.mark.parametrize(
    ("words", "status", "problem"),
    [
        ("get a", 2, "etcdclient: no available endpoints"),
        ("move-leader 1", 2, "etcdclient: no available endpoints"),
        ("watch a", 2, "etcdclient: no available endpoints"),
        ("get a -w yaml", 4, "unsupported output format"),
        ("get a -w yaml --cert=", 128, "empty string is passed to --cert option"),
        ("endpoint health -w yaml --cert=", 128, "empty string is passed to --cert option"),
        ("get a --cacert= --cert=", 128, "empty string is passed to --cert option"),
        ("get a --cacert=/no/ca.pem --cert=/no/cert.pem", 128,
         "KeyFile and CertFile must both be present[key: , cert: /no/cert.pem]"),
        ("elect a", 128, "no proposal argument but -l not set"),
        ("lease timetolive x -w yaml", 4, "unsupported output format"),
    ],
)  # fmt: skip
def test_errors_are_reported_in_etcdctl_order(
    words: str, status: int, problem: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program(ETCDCTL, [*words.split(), "--endpoints="], {}) == status
    assert capfd.readouterr() == ("", f"Error: {problem}\n")


def test_keep_alive_reports_expiry_when_no_server_responds(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_keep_alive, "FIRST_SECONDS", 0.0)
    quickly = ["--command-timeout=50ms", "--dial-timeout=50ms", "--endpoints=127.0.0.1:1"]

    def logs_the_cause_once() -> bool:
        """On a busy host, the command may time out before its first attempt."""
        assert run_program(ETCDCTL, ["lease", "keep-alive", "1f", *quickly], {}) == 0
        output, log = capfd.readouterr()
        assert output == "lease 000000000000001f expired or revoked.\n"
        lines = log.count("cannot connect to 127.0.0.1:1")
        assert lines <= 1
        return lines == 1

    wait_until("the failed connection is logged", logs_the_cause_once)
    assert run_program(ETCDCTL, ["lease", "keep-alive", "1f", "-w", "json", *quickly], {}) == 0
    assert capfd.readouterr().out == ""


def test_snapshot_save_honors_explicit_command_timeout(
    capfd: pytest.CaptureFixture[str], tmp_path: object
) -> None:
    path = f"{tmp_path}/copy.db"
    for words, env in (((), {"ETCDCTL_COMMAND_TIMEOUT": "10ms"}), (("--command-timeout=-1s",), {})):
        assert run_program(ETCDCTL, ["snapshot", "save", path, "--endpoints=127.0.0.1:1", *words], env) == 5
        assert capfd.readouterr().err.splitlines()[-1] == "Error: context deadline exceeded"


def test_datascale_fails_without_memory_metric(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Failure) as failed:
        _memory(settings("127.0.0.1:1"), "before")
    assert (failed.value.status, failed.value.text) == (1, "")
    fetched, message = capfd.readouterr().out.splitlines()
    assert fetched.startswith("fetch error: ")
    assert message == "FAIL: Could not read process_resident_memory_bytes before the put operations."


def names(**records: tuple[str, int]) -> Callable[[str], tuple[tuple[str, int], ...]]:
    """Return a fake SRV lookup; the keyword ``client`` sets ``_etcd-client._tcp.a.example``."""

    def look_up(name: str) -> tuple[tuple[str, int], ...]:
        service = name.removeprefix("_etcd-").removesuffix("._tcp.a.example")
        if service not in records:
            raise OSError(2, f"lookup {name}: no such host")
        return (records[service],)

    return look_up


def test_discovery_domain_without_records_fails(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect, "lookup_services", names())
    assert run_program(ETCDCTL, ["get", "a", "-d", "a.example", "--cert="], {}) == 1
    missing = "lookup _etcd-client{}._tcp.a.example: no such host"
    problem = f"dns lookup errors: {missing.format('-ssl')} and {missing.format('')}"
    assert capfd.readouterr() == ("", f"Error: {problem}\n")


def test_insecure_discovered_endpoints_are_skipped_when_disallowed(
    desk: RecordingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect, "lookup_services", names(client=("h", 1)))
    words = ("get", "a", "-d", "a.example", "--insecure-discovery=false", "--command-timeout=100ms")
    status, _, err = desk.run(*words)  # the remaining endpoint does not use TLS
    assert (status, desk.requests) == (1, [])
    assert err.startswith('ignoring discovered insecure endpoint "http://h:1"\n')


def test_discovered_endpoints_override_endpoints_flag(
    desk: RecordingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, _, port = desk.endpoint.rpartition(":")
    monkeypatch.setattr(connect, "lookup_services", names(client=(host, int(port))))
    assert run_program(ETCDCTL, ["get", "a", "-d", "a.example", "--endpoints=127.0.0.1:1"], {}) == 0
    assert [method for method, _ in desk.requests] == ["Range"]
