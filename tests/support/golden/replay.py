"""Replay the recorded cases with Tercet's programs in place of etcd's, and compare the results."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tercet.jepsen_like.real.port_reservation import hold_port
from tercet.net.config.member_config import member_id

from .recorder.diff import view
from tests.support.e2e.processes import environment
from tests.support.paths import TESTS

RECORDER = Path(__file__).parent / "recorder" / "record.py"
#: Responses recorded from etcd 3.7.5, and from 3.4.23 for the v2 API and the older gateway.
RECORDINGS = TESTS / "golden" / "recordings" / "3.7"
RECORDINGS_34 = TESTS / "golden" / "recordings" / "3.4"
RECORDER_TIMEOUT = 1200
#: Some cases depend on timing, and more concurrent recorders would delay each other too much.
CONCURRENCY = 8
#: Ports of a recorder's members and other programs, as offsets from its base port.
PORT_OFFSETS = (0, 1, 10, 11, 20, 21, 30, 31, 100, 101)
#: Ports in the search range that the README and runbook tests may bind at any time.
DOC_TEST_PORTS = {22379, 22380}

Record = dict[str, Any]


def read(directory: Path, group: str = "") -> dict[str, Record]:
    """Return the recorded cases in a directory by ID, optionally only those of one group."""
    found = {}
    for path in sorted(directory.glob("*.jsonl")):
        with open(path) as lines:  # split at line feeds only: records may contain other line separators
            for record in map(json.loads, lines):
                if group in ("", record["group"]):
                    found[record["id"]] = record
    return found


def replay(directory: Path, groups: Sequence[str], *programs: str) -> None:
    """Record each group into a separate subdirectory. Groups run concurrently because they mostly wait.

    Args:
        directory: The output directory.
        groups: The groups to record, preferably the slowest first.
        programs: Recorder options that select the programs under test.
    """

    running: list[subprocess.Popen[bytes]] = []

    def record(group: str, port: int) -> None:
        (directory / group).mkdir()
        command = [sys.executable, str(RECORDER), "--out", str(directory / group), "--groups", group,
                   "--port-base", str(port), "--slow", *programs]  # fmt: skip
        with open(directory / group / "log", "wb") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment()
            )
            running.append(process)
            try:
                process.wait(RECORDER_TIMEOUT)
            except subprocess.TimeoutExpired:
                process.terminate()
                process.wait()

    with ExitStack() as held, ThreadPoolExecutor(CONCURRENCY) as pool:
        try:
            list(pool.map(record, groups, free_ports(len(groups), held)))
        except BaseException:  # interrupted: terminate the recorders, which stop their servers
            pool.shutdown(wait=False, cancel_futures=True)
            for process in running:
                process.terminate()
            raise


def link_with_etcd_name(directory: Path, name: str) -> str:
    """Link ``name``, etcdctl or etcdutl, to our tool, whose help then has that name. Return the command."""
    link = directory / name
    link.symlink_to(Path(sys.executable).with_name(name.replace("etcd", "tercet")))
    return shlex.quote(str(link))


def differences(
    directory: Path, group: str, recordings: Path = RECORDINGS
) -> dict[str, tuple[Record, Record]]:
    """Return (expected, actual) for each case of a group that differs from real etcd."""
    ours, theirs = read(directory / group), read(recordings, group)
    assert ours.keys() == theirs.keys(), (directory / group / "log").read_text()
    found = {}
    for name, record in theirs.items():
        skipped = {*record.get("ignore", []), *ours[name].get("ignore", [])}
        expected, got = (
            {field: _unpadded(value) for field, value in view(one, "strict").items() if field not in skipped}
            for one in (record, ours[name])
        )
        got = {field: _without_extensions(value) for field, value in got.items()}
        if expected != got:
            found[name] = (expected, got)
    return found


def _without_extensions(value: Any) -> Any:
    """Remove the section of tercetctl's help that lists the commands that etcdctl lacks."""
    return re.sub(r"\nTercet commands\n(?:  .*\n)+", "", value) if isinstance(value, str) else value


def _unpadded(value: Any) -> Any:
    """Remove what depends on the length of random IDs: their padding, and the size of a response."""
    if not isinstance(value, str):
        return value
    value = re.sub(r"(?<=received message larger than max \()\d+", "<SIZE>", value)
    return re.sub(r" +(?=<MEMBER_ID_)", " ", value)


def free_ports(count: int, held: ExitStack) -> list[int]:
    """Return a base port for each of ``count`` recorders. Each member uses a block of 10 ports.

    The ports are below the ephemeral range, because the tests open thousands of outgoing connections. They
    stay reserved until ``held`` is closed, but servers can still bind them; see ``hold_port``.
    """
    found: list[int] = []
    start = 20_000 + os.getpid() % 40 * 100
    for base in range(start, 32_000):
        if _has_recorded_order(base) and (not found or base >= found[-1] + 140) and _reserve(base, held):
            found.append(base)
            if len(found) == count:
                return found
    raise AssertionError("no free ports")


def _has_recorded_order(base: int) -> bool:
    """Return whether the member IDs, which depend on the ports, sort in the same order as in the
    recordings.
    """
    peers = (f"http://127.0.0.1:{base + offset}" for offset in (21, 11, 1))
    third, second, first = (member_id((peer,), "golden") for peer in peers)
    return third < second < first


def _reserve(base: int, held: ExitStack) -> bool:
    """Reserve a recorder's ports. Return False if one is in use or belongs to the documentation tests."""
    ports = [base + offset for offset in PORT_OFFSETS]
    if not DOC_TEST_PORTS.isdisjoint(ports):
        return False
    with ExitStack() as taken:
        try:
            for port in ports:
                taken.enter_context(hold_port(port))
        except OSError:
            return False
        held.enter_context(taken.pop_all())
    return True
