"""``tercetctl machine export``, ``import``, ``rename`` and ``delete`` against a real member."""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
from pathlib import Path

import pytest

import tercet

from tests.support.e2e.processes import CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster, environment, wait_until

SOURCE = """
import tercet
class Votes(tercet.StateMachine):
    points: list[int]
    items: tercet.Table[int, str]
    @tercet.command
    def fill(self) -> None:
        self.points = list(range(700_000, 701_500))
        self.items.update({n: "x" for n in range(2500)})
    @tercet.query
    def count(self) -> int:
        return len(self.points) + len(self.items)
class Ballots(Votes):
    pass
"""


@pytest.mark.costly
def test_state_is_exported_completely_renamed_deleted_and_imported(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SOURCE)
    with Cluster(tmp_path, flags=["--machine", f"{tmp_path}/app.py:Votes"]) as cluster:
        member = cluster.members[0]

        def ctl(line: str, status: int = 0, stdin: str = "") -> str:
            program = str(Path(sys.executable).with_name("tercetctl"))
            done = subprocess.run(
                [program, *CTL_TIMEOUT_FLAGS, "--endpoints", member.endpoint, "machine", *line.split()],
                input=stdin, capture_output=True, text=True, timeout=TIMEOUT, env=environment(), cwd=tmp_path,
            )  # fmt: skip
            assert done.returncode == status, done.stderr
            return done.stdout + done.stderr

        def call(method: str) -> object:
            with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
                return db.call(method)

        call("votes.fill")
        member.stop()
        member.arguments[-1] = f"{tmp_path}/app.py:Ballots"
        member.start()
        with pytest.raises(tercet.Rejected, match="tercetctl machine rename votes ballots"):
            call("ballots.count")
        wait_until("the warning", lambda: "tercetctl machine rename votes" in member.log)

        assert ctl("export votes votes.jsonl") == "Exported votes to votes.jsonl (rows: 2501)\n"
        lines = (tmp_path / "votes.jsonl").read_bytes().splitlines(keepends=True)
        assert json.loads(lines[1])["value"][-1] == 701_499
        assert "Permissions on machine/votes/" in ctl("rename votes ballots")
        assert call("ballots.count") == 4000

        (tmp_path / "cut.jsonl").write_bytes(b"".join(lines[:-1]))
        assert "truncated after line 2502. Nothing was changed" in ctl(
            "import cut.jsonl ballots --replace", 3
        )
        assert "--replace" in ctl("import votes.jsonl ballots", 1)
        assert "--yes" in ctl("delete ballots", 128)
        assert call("ballots.count") == 4000
        assert "Its class is still deployed" in ctl("delete ballots --yes")
        assert call("ballots.count") == 0

        from_windows = b"".join(lines).decode().replace("\n", "\r\n")
        (tmp_path / "wide.jsonl").write_bytes(from_windows.encode("utf-16"))
        assert "cannot import wide.jsonl: the file is in UTF-16" in ctl("import wide.jsonl ballots", 3)
        (tmp_path / "votes.gz").write_bytes(gzip.compress(from_windows.encode("utf-8-sig")))
        assert ctl("import votes.gz ballots") == "Imported ballots from votes.gz (rows: 2501)\n"
        ctl("export ballots again.jsonl")
        assert (tmp_path / "again.jsonl").read_bytes().splitlines(keepends=True)[1:-1] == lines[1:-1]
        piped, _, message = ctl("export ballots -").partition("Exported ballots to -")
        assert message
        assert "Imported ballots from -" in ctl("import - ballots --replace", stdin=piped)
        assert call("ballots.count") == 4000
