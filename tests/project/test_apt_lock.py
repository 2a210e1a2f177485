"""``.ci/apt-get`` waits for each of apt's locks. The real apt-get runs on an empty, private state."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.needs("apt-get")

SCRIPT = ROOT / ".ci" / "apt-get"
APT_ERROR_STATUS = 100


@pytest.fixture(autouse=True)
def _private_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for directory in ("lists/partial", "cache/archives/partial", "dpkg", "etc/apt.conf.d", "log"):
        (tmp_path / directory).mkdir(parents=True)
    for file in ("dpkg/status", "etc/sources.list"):
        (tmp_path / file).touch()
    paths = {"State": "", "State::status": "dpkg/status", "Cache": "cache", "Etc": "etc", "Log": "log"}
    settings = [f'Dir::{name} "{tmp_path / path}";\n' for name, path in paths.items()]
    (tmp_path / "apt.conf").write_text("".join(settings))
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.delenv("APT_LOCK_SECONDS", raising=False)


@pytest.mark.parametrize(
    ("command", "lock"),
    [("update", "lists/lock"), ("install", "dpkg/lock-frontend"), ("install", "cache/archives/lock")],
)
def test_command_succeeds_after_the_lock_is_released(command: str, lock: str, tmp_path: Path) -> None:
    with open(tmp_path / lock, "w") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        with subprocess.Popen([SCRIPT, command], stderr=subprocess.PIPE, text=True) as process:
            assert process.stderr is not None
            message = process.stderr.readline()
            fcntl.lockf(held, fcntl.LOCK_UN)
            errors = process.stderr.read()
    assert message.startswith(f"waiting up to 600 s for apt: Could not get lock {tmp_path / lock}")
    assert process.returncode == 0, errors


def test_wait_ends_with_the_holder_and_the_next_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("APT_LOCK_SECONDS", "1")
    with open(tmp_path / "lists" / "lock", "w") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        result = subprocess.run([SCRIPT, "update"], capture_output=True, text=True)
    assert result.returncode == APT_ERROR_STATUS
    _, verdict, advice = result.stderr.splitlines()
    assert verdict.startswith("apt is still locked after 1 s") and f"process {os.getpid()}" in verdict
    assert "raise APT_LOCK_SECONDS" in advice


def test_other_error_is_reported_without_a_wait() -> None:
    result = subprocess.run([SCRIPT, "install", "absent"], capture_output=True, text=True)
    assert result.returncode == APT_ERROR_STATUS
    assert "Unable to locate package absent" in result.stderr
    assert "waiting" not in result.stderr
