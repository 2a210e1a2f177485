"""Member logs are parsed with times relative to the start of the run."""

from __future__ import annotations

from tercet.jepsen_like.real.logs import parse_log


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
