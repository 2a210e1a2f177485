"""Tests that logging never waits for its output, counts what it drops, and keeps the last lines."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tercet.net.real.probe import RealProbe
from tercet.net.real.world import real_world
from tercet.net.telemetry import log_queue
from tercet.net.telemetry.log_queue import flush_logs


@pytest.mark.costly
def test_blocked_output_drops_and_counts_the_oldest_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    entered, released = threading.Event(), threading.Event()
    written: list[str] = []

    def output(text: str) -> None:
        assert threading.current_thread() is not threading.main_thread()
        entered.set()
        released.wait(90)
        written.extend(text.splitlines())

    monkeypatch.setattr("tercet.net.real.probe.open_outputs", lambda *_: output)
    monkeypatch.setattr(log_queue, "QUEUE_CHARACTERS_MAX", 2000)
    probe = real_world("n1", log_level="error", environment={}).probe
    assert isinstance(probe, RealProbe)
    probe.log("error", "first")
    assert entered.wait(90)
    for number in range(100):
        probe.log("error", f"line {number}", number=number)  # equal messages would be suppressed
    monkeypatch.setattr(log_queue, "FLUSH_SECONDS", 0.01)
    flush_logs()  # gives up
    assert not written
    released.set()
    monkeypatch.setattr(log_queue, "FLUSH_SECONDS", 90)
    flush_logs()
    first, report, *rest = map(json.loads, written)
    assert first["msg"] == "first" and 0 < report["dropped"] < 100
    assert [line["number"] for line in rest] == list(range(report["dropped"], 100))
    assert f"\ntercet_log_records_dropped_total {report['dropped']}" in probe.metrics.render().decode()


@pytest.mark.costly
@pytest.mark.parametrize(
    "ending", ["raise ValueError", "FailPoints('raftBeforeSave=panic').reach('wal.append.before')"]
)
def test_last_lines_are_written_before_the_process_ends(ending: str, tmp_path: Path) -> None:
    program = f"""
from tercet.net.server.failpoints import FailPoints
from tercet.net.real.world import real_world
probe = real_world("n1", log_outputs=["log"]).probe
for number in range(2000):
    probe.log("info", "line", number=number)
{ending}
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, timeout=90)
    assert done.stderr.splitlines()[-1] in (b"ValueError", b"panic: failpoint panic: raftBeforeSave")
    assert len((tmp_path / "log").read_text().splitlines()) == 2000
