"""Every wait of ``snapshot save`` ends, and a failed download leaves no file."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from tercet.core.etcd.schema import EtcdState
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.commands import snapshot_save
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.errors import INTERRUPTED
from tercet.net.cli.ctl.run import run_program

from tests.support.core.etcd.snapshots import history, save
from tests.support.net.cli.ctl.scripted_server import TIMEOUT

SNAPSHOT = save(EtcdState(), history(9000))  # more than the flow-control window
Stream = Callable[[bytes, grpc.ServicerContext], Iterator[bytes]]


def run_save(stream: Stream, file: Path | str, *flags: str) -> int:
    """Save from a server that has only the Snapshot method, and return the exit status."""
    methods = {"Snapshot": grpc.unary_stream_rpc_method_handler(stream)}
    service = grpc.method_handlers_generic_handler("etcdserverpb.Maintenance", methods)
    server = grpc.server(ThreadPoolExecutor(1), handlers=[service])
    endpoint = f"--endpoints=127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    with ExitStack() as stack:
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        return run_program(ETCDCTL, [endpoint, "snapshot", "save", str(file), "--allow-stale", *flags], {})


def messages(data: bytes) -> Iterator[bytes]:
    for start in range(0, len(data), 32_768):
        yield rpc.SnapshotResponse(blob=data[start : start + 32_768]).SerializeToString()


def complete(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    return messages(SNAPSHOT)


def truncated(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    return messages(SNAPSHOT[:-1])


def failing(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    yield from messages(SNAPSHOT)
    context.abort(grpc.StatusCode.DATA_LOSS, "the disk has failed")


def silent(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    ended = threading.Event()
    context.add_callback(ended.set)
    yield from messages(SNAPSHOT[:100])
    ended.wait(TIMEOUT)


def endless(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    while context.is_active():
        yield b""


def test_complete_stream_is_saved(tmp_path: Path) -> None:
    assert run_save(complete, tmp_path / "a.db") == 0
    assert (tmp_path / "a.db").read_bytes() == SNAPSHOT


@pytest.mark.parametrize("name", ["-", "/dev/stdout"])
@pytest.mark.parametrize(("stream", "output"), [(complete, SNAPSHOT), (truncated, b"")], ids=["whole", "cut"])
def test_standard_output_gets_only_a_verified_snapshot(
    name: str,
    stream: Stream,
    output: bytes,
    tmp_path: Path,
    capfdbinary: pytest.CaptureFixture[bytes],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run_save(stream, name) == (0 if output else INTERRUPTED)
    printed = capfdbinary.readouterr()
    assert printed.out == output
    assert (b"Snapshot saved" in printed.err) == bool(output)
    assert not list(tmp_path.iterdir())


def test_named_pipe_delivers_the_snapshot_to_a_command_that_reads_it(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with ThreadPoolExecutor(1) as reader:
        status = reader.submit(run_program, ETCDUTL, ["snapshot", "status", str(pipe), "-w", "json"], {})
        assert run_save(complete, pipe) == 0
        assert status.result(TIMEOUT) == 0
    assert f'"totalSize":{len(SNAPSHOT) - 32}' in capfd.readouterr().out
    assert list(tmp_path.iterdir()) == [pipe] and pipe.is_fifo()


def test_terminal_gets_no_snapshot(capfd: pytest.CaptureFixture[str]) -> None:
    with ExitStack() as stack:
        _, terminal = (stack.enter_context(open(end, "rb")) for end in os.openpty())
        assert run_save(complete, os.ttyname(terminal.fileno())) == INTERRUPTED
    assert "is a terminal" in capfd.readouterr().err


@pytest.mark.parametrize("has_target", [True, False])
def test_symbolic_link_stays_and_its_target_gets_the_snapshot(has_target: bool, tmp_path: Path) -> None:
    target = tmp_path / "volume" / "a.db"
    target.parent.mkdir()
    if has_target:
        target.write_text("earlier")
    link = tmp_path / "latest.db"
    link.symlink_to("volume/a.db")
    assert run_save(complete, link) == 0
    assert link.is_symlink()
    assert target.read_bytes() == SNAPSHOT


@pytest.mark.parametrize(
    ("stream", "flags", "problem"),
    [
        (truncated, "", "do not match its hash"),
        (failing, "", "the disk has failed"),
        (complete, "--max-recv-bytes=1000", "larger than max"),
        (endless, "--command-timeout=1s", "Error: context deadline exceeded"),
        (silent, "--command-timeout=1s", "Error: context deadline exceeded"),
        pytest.param(silent, "", "stalled for 5 s after 100 bytes", marks=pytest.mark.costly),
    ],
)
def test_failed_stream_leaves_no_file(
    stream: Stream,
    flags: str,
    problem: str,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_save, "STALL_SECONDS", 0)
    assert run_save(stream, tmp_path / "a.db", *flags.split()) == INTERRUPTED
    assert problem in capfd.readouterr().err
    assert not list(tmp_path.iterdir())


def test_member_that_is_down_is_not_reported_as_stale(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        flags = [f"--endpoints=127.0.0.1:{unused.getsockname()[1]}", "--command-timeout=200ms"]
        assert run_program(ETCDCTL, [*flags, "snapshot", "save", str(tmp_path / "a.db")], {}) == INTERRUPTED
    errors = capfd.readouterr().err
    assert errors.endswith("Error: context deadline exceeded\n")
    assert "timed out connecting" in errors
