"""Each command opens a user's file in its ordinary forms, or names the file and the cause."""

from __future__ import annotations

import gzip
import io
import os
import sys
import threading
from codecs import BOM_UTF8
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.campaign.store import load_plan
from tercet.jepsen_like.check_command import check
from tercet.jepsen_like.testing.model_file import load_model
from tercet.jepsen_like.workloads.user import load_workload
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.config.side_files import START_COUNT
from tercet.net.startup.state_machine_loader import find_machines
from tercet.reports.lab.loader import BadProgram, load_server
from tercet.reports.player.commands import trace

from tests.support.saved_files import READABLE, UNREADABLE, in_utf_16

PLAN = Plan(seed=7)
HISTORIES = {
    "tercet": b"""{"type":"history","model":"cas-register"}
{"type":"op","process":0,"f":"write","value":1,"invoke":0,"returned":1,"outcome":"ok"}
{"type":"op","process":0,"f":"read","result":1,"invoke":2,"returned":3,"outcome":"ok"}
""",
    "jepsen": b"0 :invoke :write 1\n0 :ok :write 1\n0 :invoke :read nil\n0 :ok :read 1\n",
    "edn": b"""{:process 0 :type :invoke :f :write :value 1}
{:process 0 :type :ok :f :write :value 1}
{:process 0 :type :invoke :f :read :value nil}
{:process 0 :type :ok :f :read :value 1}
""",
}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("form", READABLE)
def test_histories_and_plans_are_read(form: str) -> None:
    for name, history in HISTORIES.items():
        Path(name).write_bytes(READABLE[form](history))
        assert f"{name}: valid" in CliRunner().invoke(check, [name]).output
    Path("plan").write_bytes(READABLE[form](msgspec.json.format(msgspec.json.encode(PLAN))))
    assert load_plan(Path("plan")) == PLAN


@pytest.mark.parametrize("cause", sorted(UNREADABLE.keys() - {"UTF-16"}))  # a history may use that
def test_unreadable_history_trace_or_plan_is_named(cause: str) -> None:
    Path("saved").write_bytes(UNREADABLE[cause](HISTORIES["edn"]))
    for result in (CliRunner().invoke(check, ["saved"]), CliRunner().invoke(trace, ["verify", "saved"])):
        assert result.exit_code == 2
        assert "saved: " in result.output and cause in result.output
    with pytest.raises(ValueError, match=f"saved.*: .*{cause}"):
        load_plan(Path("saved"))


def test_python_file_in_utf_16_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    Path("wide.py").write_bytes(in_utf_16(b"class Own: ...\n"))
    with pytest.raises(ValueError, match=r"wide\.py.*UTF-16"):
        find_machines(["wide.py:Own"])
    with pytest.raises(ValueError, match=r"wide\.py.*UTF-16"):
        load_model("wide.py:Own")
    with pytest.raises(ValueError, match=r"wide\.py.*UTF-16"):
        load_workload("wide.py")
    with pytest.raises(BadProgram, match="UTF-16"):
        load_server(Path("wide.py"))


@pytest.mark.parametrize("command", ["snapshot status", "snapshot restore", "hashkv"])
def test_snapshot_in_another_form_is_named(command: str, capfd: pytest.CaptureFixture[str]) -> None:
    Path("empty").touch()
    Path("packed").write_bytes(gzip.compress(bytes(4096)))
    os.mkfifo("fifo")
    threading.Thread(target=Path("fifo").write_bytes, args=[Path("packed").read_bytes()], daemon=True).start()
    for name, cause in (("empty", "is empty"), ("packed", "compressed with gzip"), ("fifo", "with gzip")):
        assert run_program(ETCDUTL, [*command.split(), name], {}) == 1
        error = capfd.readouterr().err
        assert error.startswith(f"Error: {name}") and cause in error


def test_transaction_may_start_with_a_byte_order_mark(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    script = BOM_UTF8 + b'mod("a") > "0"\r\n\r\nget\r\n'  # the mistake ends the command before it connects
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(script)))
    assert run_program(ETCDCTL, ["txn"], {}) == 3
    assert capfd.readouterr().err == "Error: invalid txn compare request: get\n"


def test_repaired_number_of_a_data_directory_may_come_from_windows() -> None:
    assert START_COUNT.decode(BOM_UTF8 + b"12\r\n") == 12
