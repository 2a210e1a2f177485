"""``tercetutl recover`` on the data directories of real members. The runbook covers the common case."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program

from tests.support.e2e.processes import TIMEOUT, Cluster


@pytest.mark.costly
def test_command_rejects_mistakes_and_recovers_the_newest_directory(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    def recover(*arguments: object) -> tuple[int, str]:
        status = run_program(ETCDUTL, ["recover", *map(str, arguments)], {})
        return status, "".join(capfd.readouterr())

    def assert_rejected(reason: str, *arguments: object) -> None:
        status, output = recover(*arguments)
        assert status == 1 and reason in output, output

    with Cluster(tmp_path, 3, flags=["--peer-auto-tls"], peer_scheme="https") as cluster:
        first, second, third = cluster.members
        assert_rejected("stop the member first", first.data_dir)
        first.stop()
        assert_rejected("may be running, but the TLS connection failed", first.data_dir)
        assert_rejected("still has a quorum", first.data_dir, "--insecure-skip-tls-verify")

        cluster.wait_healthy([second, third])
        revision = second.http("/v3/kv/put", {"key": "YQ==", "value": "Yg=="})["header"]["revision"]
        second.stop(signal.SIGKILL)
        third.stop(signal.SIGKILL)
        # Neither mistake may hide the newer data of n2, or lead to a snapshot.
        assert_rejected("does not exist", first.data_dir, tmp_path / "mistyped")
        wal_dir = Path(second.data_dir, "member", "wal")
        separate_wal_dir = wal_dir.rename(tmp_path / "wal")
        assert_rejected("--wal-dir", second.data_dir)
        assert_rejected("--wal-dir", first.data_dir, second.data_dir)
        status, output = recover(second.data_dir, "--wal-dir", separate_wal_dir, "--dry-run")
        assert status == 0 and f"survivors: revision {revision}." in output
        separate_wal_dir.rename(wal_dir)

        shutil.rmtree(Path(third.data_dir, "member"))
        assert_rejected("restore a snapshot", third.data_dir)
        assert_rejected("2 of 3 voters have their data (n1, n2)", first.data_dir, second.data_dir)
        status, output = recover(first.data_dir, "--dry-run")
        assert status == 0 and "revision 1." in output and "Recovered" not in output

        # The dry run has not removed n2, so n1 and n2 can still form a quorum.
        older_copy = shutil.copytree(first.data_dir, tmp_path / "older")
        first.start()
        second.start()
        cluster.wait_healthy([first, second])
        assert first.http("/v3/kv/range", {"key": "YQ=="})["kvs"]
        first.stop()
        second.stop()
        status, output = recover(older_copy, first.data_dir, third.data_dir)
        assert status == 0 and f"n1 has the newest data of the survivors: revision {revision}." in output
        assert f"{third.data_dir} cannot be used" in output and f"Start it on {first.data_dir} " in output
        first.start()
        cluster.wait_healthy([first])
        assert first.http("/v3/kv/range", {"key": "YQ=="})["kvs"][0]["value"] == "Yg=="

        second.start()
        assert second.process is not None and second.process.wait(TIMEOUT) == 0
        assert "was recovered or restored without it" in second.log
