"""Member logs are parsed with times relative to the start of the run, and show why a member has died."""

from __future__ import annotations

import json
import traceback
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from tercet.jepsen_like.real.disk import ProcessDisk
from tercet.jepsen_like.real.logs import parse_log
from tercet.jepsen_like.real.panics import find_panic
from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.jepsen_like.real.world import Processes

INFO = '{"level":"info","msg":"fine"}\n'
GO_PANIC = """\
panic: a test

goroutine 7 [running]:
go.uber.org/zap/zapcore.(*CheckedEntry).Write(0xc0001, {0x0, 0x1})
\tgo.uber.org/zap@v1.27.0/zapcore/entry.go:262 +0x24e
example.org/server/store.(*Store).apply(0xc0002, {0x1, 0x2})
\t/src/server/store/store.go:12 +0x1d
main.run(...)
\t/src/main.go:34

goroutine 1 [select]:
main.main()
\t/src/main.go:9 +0x2
"""
GO_QUOTE = "panic: a test\n  at store.(*Store).apply (store.go:12)\n  at main.run (main.go:34)"


def test_json_log_lines_get_run_times_and_others_are_skipped() -> None:
    text = b"""\
e","ts":"2026-12-22T13:57:50.400Z","msg":"the end of a line"}
{"level":"warn","ts":"2026-12-22T13:57:50.400Z","caller":"rafthttp/peer.go:6","msg":"peer is gone","id":"89"}
panic: runtime error
{"level":"info","ts":"2026-12-22T14:57:51.500+0100","msg":"back"}
{"level":"info","ts":"yesterday","msg":"?"}
"""
    began = 1_797_947_870_000_000_000  # 13:57:50
    assert parse_log(text, began) == [
        (400_000_000, "warn", "peer is gone", {"id": "89"}),
        (1_500_000_000, "info", "back", {}),
    ]


def fail() -> None:
    raise IndexError("planted")


def fail_while_handling() -> None:
    try:
        raise KeyError("earlier")
    except KeyError:
        fail()


def fail_in_group() -> None:
    try:
        fail()
    except IndexError as error:
        raise ExceptionGroup("tasks", [error]) from None


@pytest.mark.parametrize("function", [fail, fail_while_handling, fail_in_group])
def test_traceback_is_quoted_from_its_innermost_frame(function: Callable[[], None]) -> None:
    with pytest.raises((IndexError, ExceptionGroup)) as raised:
        function()
    text = "".join(traceback.format_exception(raised.value))
    panic = find_panic(INFO + text)
    assert panic is not None
    assert panic.message == "IndexError: planted"
    assert panic.frames[0] == f"fail (test_logs.py:{fail.__code__.co_firstlineno + 1})"
    assert find_panic(text + INFO) is None, "the process has survived it"


def test_fatal_log_line_is_quoted_with_its_stack() -> None:
    fields = {"level": "fatal", "msg": "cannot save", "error": "full", "stacktrace": "a/b.Save\n\t/a/b.go:5"}
    assert str(find_panic(INFO + json.dumps(fields))) == "cannot save: full\n  at b.Save (b.go:5)"


async def test_exit_of_a_member_is_reported_with_the_panic_of_its_latest_start(tmp_path: Path) -> None:
    output = tmp_path / "output"
    program = ["sh", "-c", 'cat "$0"; exit 2', str(output)]
    with ProcessCluster(tmp_path / "cluster", 1, program=program) as cluster:
        async with trio.open_nursery() as nursery:
            world = Processes(cluster, nursery, seed=1)
            world.host("n1").disk = ProcessDisk(cluster, "n1", lambda: None)
            output.write_text(INFO + GO_PANIC)
            cluster.start("n1", ["n1"])
            await cluster.wait_exited("n1")
            output.write_text("the end\n")
            world.restart("n1")
            await cluster.wait_exited("n1")
            world.check_exit("n1")
    assert [(panic.host, panic.text) for panic in world.panics] == [("n1", GO_QUOTE)]
    assert [violation.detail for violation in world.failures] == [
        "panic: a test, at store.(*Store).apply (store.go:12)",
        "no panic or traceback; its last output is: the end",
    ]
