"""Fuzz real members: they must keep serving, send well-formed responses and use bounded memory."""

from __future__ import annotations

import base64
import json
import random
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.frames import PREFACE, settings_frame
from tercet.core.wire.peer import MAGIC, HelloAck, Pong, encode
from tercet.core.wire.services import METHODS
from tercet.net.client.rpc.client import RpcClient
from tercet.net.server.gateway.gateway import ROUTES

from tests.support.e2e.processes import HOST, Cluster, Member, environment
from tests.support.paths import ROOT
from tests.tools.fuzz.canaries import FLAGS, Canaries
from tests.tools.fuzz.grpc_requests import PREFIX, destructive_request, safe_request
from tests.tools.fuzz.peer import PeerTarget
from tests.tools.fuzz.run import Endpoint, FuzzTotals, is_well_formed
from tests.tools.fuzz.run import fuzz as fuzz_members
from tests.tools.fuzz.seed_corpus import ANONYMOUS, FuzzIdentity, corpus_json_request, corpus_request
from tests.tools.fuzz.streams import stream_of

pytestmark = pytest.mark.costly

IDS = (1, 2, 3)
TARGETS = tuple(
    PeerTarget(cluster_id=9, member_id=own, others=tuple(i for i in IDS if i != own)) for own in IDS
)


def fuzz(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.tools", "fuzz", *args],
        capture_output=True, text=True, timeout=300, env=environment(), cwd=ROOT,
    )  # fmt: skip


@pytest.mark.nightly
def test_cluster_survives_fuzzing_of_client_and_peer_ports() -> None:
    done = fuzz("--streams", "1500", "--seed", "7", "--json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["findings"]) == (0, []), done.stderr
    assert report["streams"] == 1500
    assert report["witness_writes"] == report["witness_reads"] > 0
    assert len(report["rss_mb_after"]) == 3
    assert {kind.split("/")[0] for kind in report["kinds"]} == {"client", "peer"}
    wanted = {"client/http1/json", "client/http2/garbage", "peer/giant", "peer/random"}
    assert wanted <= report["kinds"].keys()


@pytest.mark.nightly
def test_fuzzer_can_target_running_members(tmp_path: Path) -> None:
    with Cluster(tmp_path / "members", 1) as cluster:
        member = cluster.members[0]
        peer = f"127.0.0.1:{member.peer_port}"
        done = fuzz(
            "--streams", "300", "--seed", "8", "--client-endpoint", member.endpoint, "--peer-endpoint", peer,
        )  # fmt: skip
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.startswith("seed 8: 300 streams in ")
        assert done.stdout.endswith("no findings\n")
        done = fuzz("--streams", "100", "--seed", "8", "--client-endpoint", member.endpoint, "--json")
        assert done.returncode == 0
        assert all(kind.startswith("client/") for kind in json.loads(done.stdout)["kinds"])
        assert member.healthy()


@pytest.mark.nightly
def test_fuzzer_exits_with_2_when_the_member_is_unreachable(tmp_path: Path) -> None:
    with Cluster(tmp_path / "members", 1) as cluster:
        member: Member = cluster.members[0]
        assert member.process is not None
        member.process.kill()
        member.process.wait()
        done = fuzz("--streams", "10", "--seed", "9", "--client-endpoint", member.endpoint)
    assert done.returncode == 2
    assert f"seed 9: cannot connect to {member.endpoint} (Connection refused). Specify" in done.stderr
    assert fuzz("--peer-endpoint", "127.0.0.1:1").returncode == 2


def test_stream_is_determined_by_seed_and_number() -> None:
    assert [stream_of(5, number, TARGETS) for number in range(300)] == [
        stream_of(5, number, TARGETS) for number in range(300)
    ]
    assert stream_of(5, 1, TARGETS) != stream_of(6, 1, TARGETS)


def test_all_streams_target_the_client_port_without_peer_targets() -> None:
    assert {stream_of(5, number, ()).port for number in range(200)} == {"client"}


def test_fuzzer_requests_stay_within_its_key_prefix() -> None:
    rng = random.Random(3)
    for number in range(2000):
        path, message = (safe_request if number % 2 else destructive_request)(rng)
        name = path.rpartition("/")[2]
        if name in ("Put", "Range", "DeleteRange"):
            assert message.startswith(b"\x0a")
            assert message[2:].startswith(PREFIX)


@pytest.mark.parametrize(("port", "sent", "received", "wanted"), [
    ("client", b"", b"", True),
    ("client", b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 404 Not Found\r\n\r\n", True),
    ("client", b"GET / HTTP/1.1\r\n\r\n", b"0\r\n\r\n", False),
    ("client", PREFACE, settings_frame(((1, 2),)), True),
    ("client", PREFACE, settings_frame(((1, 2),))[:-1], False),
    ("client", b"PRI * HTTP/9", settings_frame(()), False),
    ("client", PREFACE, frame_message(b"x" * 300), False),
    ("peer", MAGIC, encode(HelloAck(1)) + encode(Pong()), True),
    ("peer", MAGIC, encode(HelloAck(1))[:-1], False),
    ("peer", b"", encode(HelloAck(1)), False),
])  # fmt: skip
def test_response_is_well_formed_only_in_the_protocol_of_the_request(
    port: str, sent: bytes, received: bytes, wanted: bool
) -> None:
    assert is_well_formed(port, sent, received) is wanted


@pytest.mark.nightly
def test_fuzzing_with_auth_enabled_leaks_and_modifies_nothing() -> None:
    done = fuzz("--auth", "--streams", "1200", "--seed", "10", "--json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["findings"]) == (0, []), done.stderr
    assert report["auth"] is True
    assert report["witness_writes"] == report["witness_reads"] > 0
    assert {"client/http1/every", "client/http2/every"} <= report["kinds"].keys()
    assert fuzz("--auth", "--client-endpoint", "127.0.0.1:1").returncode == 2


@pytest.mark.nightly
def test_fuzzer_detects_leaks_and_modifications_given_a_root_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With root's token every request is authorized, so the fuzzer must report findings.

    Streams run serially, because one eventually disables authentication and later ones reveal less.
    """

    class RootCanaries(Canaries):
        async def fill(self, open_client: Callable[..., RpcClient]) -> None:
            await super().fill(open_client)
            async with open_client(login=self.login) as client:
                await client.log_in()
                self.identity = FuzzIdentity(target=self.target, tokens=(client.metadata[0][1],))

    # With any other ending, the sender may close the connection before a busy member has responded.
    monkeypatch.setattr(
        "tests.tools.fuzz.run.stream_of", lambda *given: replace(stream_of(*given), ending="half")
    )
    totals = FuzzTotals()
    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        member = cluster.members[0]
        endpoints = [Endpoint((HOST, member.client_port))]
        trio.run(
            partial(
                fuzz_members, endpoints, seed=8, numbers=range(150), jobs=1, totals=totals,
                progress=lambda done: None, exit_report=lambda: "",
                canaries=RootCanaries("0123456789abcdef01234567"),
            )
        )  # fmt: skip
    assert any(": leaked " in finding for finding in totals.findings)
    assert any(": leaked " not in finding for finding in totals.findings), "no modification was detected"


@pytest.mark.parametrize("shift", range(3))
def test_canary_is_detected_in_raw_bytes_and_base64(shift: int) -> None:
    mark = "0123456789abcdef01234567"
    canaries = Canaries(mark)
    padded = b"x" * shift + mark.encode() + b"y"
    assert canaries.leaks(padded)
    assert canaries.leaks(b'{"value":"' + base64.b64encode(padded) + b'"}')
    assert not canaries.leaks(b'{"value":"' + base64.b64encode(padded.replace(b"7", b"6")) + b'"}')


def test_fuzzer_covers_every_grpc_method_and_gateway_route() -> None:
    canaries, rng = Canaries("0" * 24), random.Random(1)
    assert {corpus_request(rng, canaries.target)[0] for _ in range(2000)} == set(METHODS)
    assert {corpus_json_request(rng, canaries.target)[0] for _ in range(2000)} == set(ROUTES)
    left_out = set(METHODS) - {corpus_request(rng, ANONYMOUS.target)[0] for _ in range(2000)}
    assert left_out == {"/etcdserverpb.Cluster/MemberAdd"}
