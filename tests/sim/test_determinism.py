"""A seed determines a run across processes, earlier runs and hash seeds."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from . import toy

SEEDS = (0, 7, 123_456_789)


def _in_a_process(hash_seed: str, seeds: tuple[int, ...]) -> dict[int, str]:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, str(Path(toy.__file__)), *map(str, seeds)]
    found = subprocess.run(command, env=environment, check=True, capture_output=True, text=True, timeout=120)
    return dict(zip(seeds, found.stdout.split(), strict=True))


@pytest.fixture(scope="module")
def here() -> dict[int, str]:
    return {seed: toy.digest(seed) for seed in SEEDS}


def test_rerun_in_same_process_has_same_digest(here: dict[int, str]) -> None:
    assert {seed: toy.digest(seed) for seed in reversed(SEEDS)} == here


@pytest.mark.parametrize("hash_seed", ["0", "1", "4242"])
def test_digest_is_independent_of_process_and_hash_seed(here: dict[int, str], hash_seed: str) -> None:
    assert _in_a_process(hash_seed, SEEDS[::-1]) == here


def test_different_seeds_have_different_digests(here: dict[int, str]) -> None:
    assert len(set(here.values())) == len(SEEDS)


def test_full_log_does_not_change_digest(here: dict[int, str]) -> None:
    assert toy.digest(7, full_log=True) == here[7]


def test_signals_do_not_change_digest(here: dict[int, str]) -> None:
    """Regression test: each timer signal used to wake an internal Trio task."""
    came = []
    before = signal.signal(signal.SIGALRM, lambda *_: came.append(1))
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    try:
        assert toy.digest(7) == here[7]
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert came
