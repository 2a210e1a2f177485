"""Tests of the launcher's exit messages."""

from __future__ import annotations

from tercet.net.cli.cluster.messages import describe_exit


def test_exit_message_reports_signal_or_reason() -> None:
    assert describe_exit("n2", -9, "{...}") == "n2 was killed (SIGKILL)."
    assert describe_exit("n2", 0, "{...}") == "n2 has stopped."
    assert describe_exit("n2", 1, "the disk is full") == "n2 exited with status 1: the disk is full."
