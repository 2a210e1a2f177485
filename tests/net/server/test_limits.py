"""Tests for the client resource limit flags, from the command line to the SETTINGS frame."""

from __future__ import annotations

import struct
from functools import partial
from pathlib import Path

import pytest
import trio

from tercet.core.wire.http2.frames import PREFACE, settings_frame
from tercet.core.wire.http2.limits import Http2Limits
from tercet.net.common.call import StreamCall, UnaryCall
from tercet.net.config.command_line import parse
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import RunningMember, run_member
from tercet.net.real.world import real_world
from tercet.net.server.grpc.metrics import grpc_samples
from tercet.net.server.limits import ServerLimits, server_limits

from tests.support.net.server.raw_client import raw_client
from tests.support.net.server.stub_server import Services, serving

MAX_CONCURRENT_STREAMS = 3


def limits_of(*args: str) -> ServerLimits:
    return server_limits(parse(args, {}).config)


def test_default_flags_give_the_default_limits() -> None:
    assert limits_of() == ServerLimits()


@pytest.mark.parametrize(("text", "wanted"), [
    ("1", 1), ("100000", 100_000), ("4294967294", 2**32 - 2),
    ("0", Http2Limits().max_streams), ("4294967295", Http2Limits().max_streams),
])  # fmt: skip
def test_max_concurrent_streams_bounds_the_streams_of_a_connection(text: str, wanted: int) -> None:
    assert limits_of("--max-concurrent-streams", text).http2.max_streams == wanted


@pytest.mark.parametrize(("text", "wanted"), [("10ms", 0.01), ("1m", 60.0), ("0", 300.0), ("-1s", 300.0)])
def test_keepalive_min_time_sets_the_minimum_ping_interval(text: str, wanted: float) -> None:
    assert limits_of("--grpc-keepalive-min-time", text).http2.ping_min_seconds == wanted


@pytest.mark.parametrize(("interval", "timeout", "wanted"), [
    ("30s", "5s", (30.0, 5.0)),
    ("10ms", "10ms", (1.0, 0.01)),
    ("0", "5s", (7200.0, 20.0)),
    ("30s", "0", (7200.0, 20.0)),
])  # fmt: skip
def test_keepalive_interval_and_timeout_map_to_server_limits(
    interval: str, timeout: str, wanted: tuple[float, float]
) -> None:
    limits = limits_of("--grpc-keepalive-interval", interval, "--grpc-keepalive-timeout", timeout)
    assert (limits.keepalive_seconds, limits.keepalive_timeout) == wanted


def test_keepalive_can_be_set_by_environment_and_config_file(tmp_path: Path) -> None:
    config = parse([], {"ETCD_GRPC_KEEPALIVE_INTERVAL": "3m"}).config
    assert config.grpc_keepalive_interval == 180.0
    file = tmp_path / "conf.yml"
    file.write_text("grpc-keepalive-min-time: 7s\nmax-concurrent-streams: 11\n")
    limits = limits_of("--config-file", str(file))
    assert (limits.http2.ping_min_seconds, limits.http2.max_streams) == (7.0, 11)


async def test_member_advertises_max_concurrent_streams(tmp_path: Path) -> None:
    config = MemberConfig(
        data_dir=str(tmp_path / "data"),
        listen_client_urls=("http://127.0.0.1:0",),
        listen_peer_urls=("http://127.0.0.1:0",),
        max_concurrent_streams=77,
    )
    world = real_world("n1", write_log=lambda line: None)
    with trio.fail_after(90):
        async with trio.open_nursery() as nursery:
            running: RunningMember = await nursery.start(partial(run_member, world, config))
            port = int(running.client_addresses[0].rpartition(":")[2])
            connection = await world.net.connect("127.0.0.1", port)
            await connection.send_all(PREFACE + settings_frame(()))
            settings = b""
            while len(settings) < 9 + 24:
                settings += await connection.receive(1000)
            announced = dict(struct.iter_unpack(">HI", settings[9:33]))
            assert announced[MAX_CONCURRENT_STREAMS] == 77
            connection.close()
            nursery.cancel_scope.cancel()


async def test_metrics_count_started_calls_by_grpc_type() -> None:
    put, watch = "/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"
    snapshot, own = "/etcdserverpb.Maintenance/Snapshot", "/tercet.Own/Stream"
    pending: list[UnaryCall] = []

    async def wait(call: StreamCall) -> None:
        await trio.sleep_forever()

    async def end(call: StreamCall) -> None:
        await call.receive()

    services = Services({put: pending.append}, {watch: wait, snapshot: end, own: wait})
    async with serving(services) as (server, address), raw_client(address) as client:
        first = await client.begin(put)
        await client.begin(put)
        await client.begin(watch, end=False)
        await client.finish(await client.begin(snapshot))
        with trio.fail_after(90):
            while len(pending) < 2:
                await trio.lowlevel.checkpoint()
        pending[0].reply(b"")
        server.flusher.flush()
        await client.finish(first)
        samples = {
            (s.metric, *(value for name, value in s.labels if name in ("grpc_method", "grpc_type"))): s.value
            for s in grpc_samples(server, server.calls_in_flight())
        }
        assert samples["grpc_server_started_total", "Put", "unary"] == 2
        assert samples["grpc_server_handled_total", "Put", "unary"] == 1
        assert samples["grpc_server_started_total", "Watch", "bidi_stream"] == 1
        assert samples["grpc_server_started_total", "Snapshot", "server_stream"] == 1
        assert samples["grpc_server_handled_total", "Watch", "bidi_stream"] == 0
        assert samples["grpc_server_started_total", "Stream", "bidi_stream"] == 0
        assert samples["grpc_server_msg_received_total", "Snapshot", "server_stream"] == 1
        assert samples["grpc_server_msg_received_total", "Put", "unary"] == 2
        assert samples["grpc_server_msg_sent_total", "Put", "unary"] == 1
        client.transport.close()


def test_message_limit_is_the_request_limit_plus_512_kib() -> None:
    assert limits_of().http2.max_message_bytes == 2097152  # the value in etcd's error message
    assert limits_of("--max-request-bytes", "4194304").http2.max_message_bytes == 4194304 + 524288
