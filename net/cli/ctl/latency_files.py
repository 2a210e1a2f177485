"""Latencies on disk: a distribution each, one log of all, and a picture."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

from tercet.net.telemetry.latencies import Latencies, latency_log
from tercet.net.telemetry.latency_plot import latency_plot

__all__ = ["write_latencies"]


def write_latencies(stem: Path, by_name: Mapping[str, Latencies], started: float) -> None:
    """Write ``STEM-NAME.hgrm``, ``STEM.hlog`` and ``STEM.svg``; folders are made.

    Args:
        stem: the beginning of all their names.
        by_name: names without commas and spaces.
        started: Unix time; what was measured ends now.

    Raises:
        OSError: one could not be written; those before it are there.
    """
    stem.parent.mkdir(parents=True, exist_ok=True)
    for name, one in by_name.items():
        stem.with_name(f"{stem.name}-{name}.hgrm").write_bytes(one.distribution())
    stem.with_name(f"{stem.name}.hlog").write_text(latency_log(started, time.time() - started, by_name))
    stem.with_name(f"{stem.name}.svg").write_text(latency_plot(by_name))
