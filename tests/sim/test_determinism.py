"""A seed determines a run across processes, earlier runs and hash seeds."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.plugins.tiers import nightly
from tests.support.sim import toy

SEEDS = (0, 7, 123_456_789)
SOURCE = Path(__file__).parents[2] / "src"


def _in_a_process(hash_seed: str, seeds: tuple[int, ...]) -> dict[int, str]:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, str(Path(toy.__file__)), *map(str, seeds)]
    found = subprocess.run(command, env=environment, check=True, capture_output=True, text=True, timeout=120)
    return dict(zip(seeds, found.stdout.split(), strict=True))


@pytest.fixture(scope="module")
def here() -> dict[int, str]:
    return {seed: toy.digest(seed) for seed in SEEDS}


@pytest.mark.nightly
def test_rerun_in_same_process_has_same_digest(here: dict[int, str]) -> None:
    assert {seed: toy.digest(seed) for seed in reversed(SEEDS)} == here


@pytest.mark.costly
@pytest.mark.parametrize("hash_seed", [nightly("0"), nightly("1"), "4242"])
def test_digest_is_independent_of_process_and_hash_seed(here: dict[int, str], hash_seed: str) -> None:
    assert _in_a_process(hash_seed, SEEDS[::-1]) == here


@pytest.mark.costly
def test_different_seeds_have_different_digests(here: dict[int, str]) -> None:
    assert len(set(here.values())) == len(SEEDS)


@pytest.mark.costly
def test_full_log_does_not_change_digest(here: dict[int, str]) -> None:
    assert toy.digest(7, full_log=True) == here[7]


@pytest.mark.costly
def test_signals_do_not_change_digest(here: dict[int, str]) -> None:
    """A timer signal must not wake an internal Trio task."""
    came = []
    before = signal.signal(signal.SIGALRM, lambda *_: came.append(1))
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    try:
        assert toy.digest(7) == here[7]
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert came


def _digest_with(python: str, workloads: str) -> str | None:
    """Return the digest of a short run, or None if the interpreter lacks Tercet's dependencies."""
    environment = {**os.environ, "PYTHONPATH": str(SOURCE)}
    options = ["--seeds=1", "--seconds=1", f"--workload={workloads}", "--json"]
    with tempfile.TemporaryDirectory() as folder:
        command = [python, "-m", "tercet", "campaign", "run", *options, f"--folder={folder}"]
        found = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    # The shim of pyenv exits with 127 for a version that is not active.
    if found.returncode == 127 or re.search("ModuleNotFoundError|pip install", found.stderr):
        return None
    assert found.returncode == 0, f"{python}: {found.stdout}{found.stderr}"
    return str(json.loads(found.stdout.splitlines()[0])["digest"])


@pytest.mark.nightly
@pytest.mark.parametrize("workloads", ["txn", "machine-register,machines"])
def test_digest_is_independent_of_python_version(workloads: str) -> None:
    names = (f"python3.{minor}" for minor in range(11, 20) if minor != sys.version_info.minor)
    pythons = filter(None, map(shutil.which, names))
    digests = {python: digest for python in pythons if (digest := _digest_with(python, workloads))}
    if not digests:
        pytest.skip("no other version of Python on PATH has Tercet's dependencies")
    assert digests == dict.fromkeys(digests, _digest_with(sys.executable, workloads))
