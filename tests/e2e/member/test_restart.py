"""A real member serves a login, saves a snapshot and restarts, while Python turns warnings into errors.

``make test-lowest`` runs this with the lowest allowed versions of the dependencies.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, Cluster, environment


def test_member_restarts_with_its_data_and_raises_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONWARNINGS", "error")
    key = tmp_path / "jwt.key"
    key.write_bytes(bytes(range(32)))
    flags = [f"--auth-token=jwt,sign-method=HS256,priv-key={key}", "--bcrypt-cost=4"]
    with Cluster(tmp_path / "data", flags=flags) as cluster:
        (member,) = cluster.members

        def tercetctl(*arguments: str) -> str:
            program = Path(sys.executable).with_name("tercetctl")
            command = [program, f"--endpoints={member.endpoint}", f"--command-timeout={TIMEOUT}s", *arguments]
            done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=TIMEOUT)
            assert done.returncode == 0 and "Warning" not in done.stderr, done.stderr
            return done.stdout

        assert member.http("/v3/auth/user/add", {"name": "root", "password": "secret"})
        assert member.http("/v3/auth/user/grant", {"user": "root", "role": "root"})
        assert member.http("/v3/auth/enable", {})
        tercetctl("--user=root:secret", "put", "greeting", "hello")
        tercetctl("--user=root:secret", "snapshot", "save", str(tmp_path / "backup.db"))

        assert member.stop() == 0
        member.start()
        cluster.wait_healthy()
        assert tercetctl("--user=root:secret", "get", "greeting") == "greeting\nhello\n"
        assert member.stop() == 0
        assert "Warning" not in member.log
