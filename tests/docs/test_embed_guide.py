"""Run the program from ``docs/embed.md`` as a real cluster and in simulation."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

import tercet
from tercet.net.background import compactor
from tercet.net.embed import embedded

from tests.support.docs.shell import Command, Shell, run_commands, sections
from tests.support.e2e.processes import TIMEOUT, free_ports, wait_until
from tests.support.paths import ROOT
from tests.support.user_pytest import run_pytest

GUIDE = (ROOT / "docs" / "embed.md").read_text()
REFERENCE = (ROOT / "docs/reference/embedded-members.md").read_text()
SECRET_HEADING = "Close the cluster with a secret"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Write the guide's files to a directory, replacing their ports with free ones."""
    ports: dict[str, str] = {}
    for name, text in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", GUIDE, re.DOTALL):
        for port in re.findall(r"127\.0\.0\.1:(\d+)", text):
            ports.setdefault(port, str(free_ports(1)[0]))
        text = re.sub(r"(127\.0\.0\.1:)(\d+)", lambda found: found[1] + ports[found[2]], text)
        (tmp_path / name).write_text(text)
    return tmp_path


class Program:
    """One member process that runs the guide's program."""

    def __init__(self, folder: Path, name: str, stack: ExitStack) -> None:
        environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
        self.process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "votes.py", name],
                cwd=folder,
                env=environment,
                text=True,
                stdout=subprocess.PIPE,
            )
        )
        stack.callback(self.process.kill)

    def read_line(self) -> str:
        """Read one line of output. Kill the process on timeout."""
        assert self.process.stdout is not None
        watchdog = threading.Timer(TIMEOUT, self.process.kill)
        watchdog.start()
        try:
            return self.process.stdout.readline().strip()
        finally:
            watchdog.cancel()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Provide an exit stack that stops the processes that a test starts."""
    with ExitStack() as found:
        yield found


@pytest.mark.costly
def test_three_embedded_members_vote_and_a_killed_one_recovers(folder: Path, stack: ExitStack) -> None:
    programs = {name: Program(folder, name, stack) for name in ("n1", "n2", "n3")}
    lines = [program.read_line() for program in programs.values()]
    assert sorted(line.split(": ")[1] for line in lines) == ["1", "2", "3"]
    programs["n1"].process.kill()
    programs["n1"].process.wait()
    assert Program(folder, "n1", stack).read_line() == "n1 votes for ann: 4"


@pytest.mark.costly
def test_example_test_from_the_guide_passes(folder: Path) -> None:
    assert "1 passed" in run_pytest(folder, "test_votes.py")


def run_command_line(start: str, guide: str) -> None:
    """Run the guide's indented command line that begins with ``start``."""
    (line,) = re.findall(rf"^    ({start} .*)", guide.replace("\\\n", ""), re.MULTILINE)
    program, *arguments = shlex.split(line)
    subprocess.run([Path(sys.executable).with_name(program), *arguments], check=True, timeout=TIMEOUT)


@pytest.mark.costly
@pytest.mark.parametrize("secret", [None, "ab" * 32], ids=["plaintext", "secret"])
def test_restored_node_has_the_votes_of_the_backup(
    secret: str | None, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    program = runpy.run_path("votes.py")
    votes = program["Votes"]
    address = program["PEERS"]["n1"]
    member = partial(tercet.member, "n1", machines=[votes], secret=secret)

    async def back_up_and_restore() -> None:
        with trio.fail_after(TIMEOUT):
            async with member(peers={"n1": address}) as db:
                await db.call(votes.add, "ann")
                await db.save_snapshot("backup.db")
                await db.call(votes.add, "ann")
            await trio.Path("n1.etcd").rename("aside")
            run_command_line("tercetutl snapshot restore", GUIDE.replace("127.0.0.1:7001", address))
            async with member(peers=program["PEERS"], initial_cluster_state="existing") as db:
                assert await db.call(votes.add, "ann") == 2

    trio.run(back_up_and_restore)


@pytest.mark.costly
def test_certificates_have_the_documented_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run_command_line("tercet certs", REFERENCE)
    names = set(re.findall(r"`(\w+\.(?:crt|key))`", REFERENCE))
    assert names
    assert names <= {path.name for path in Path("certs").iterdir()}


@pytest.mark.costly
@pytest.mark.needs("etcdctl")
def test_node_beyond_loopback_starts_only_with_the_secret_and_admits_its_holders(folder: Path) -> None:
    peer, client = free_ports(2)
    (folder / "node.py").write_text(f"""
import tercet, trio

async def main():
    peers = {{"n1": "127.0.0.1:{peer}"}}
    async with tercet.member("n1", peers=peers, listen_client_urls="http://0.0.0.0:{client}"):
        print("ready", flush=True)
        await trio.sleep_forever()

trio.run(main)
""")
    create, export, certificate = sections(GUIDE)[SECRET_HEADING]
    tool = f"tercetctl --endpoints 127.0.0.1:{client}"
    etcdctl = f"ETCDCTL_API=3 etcdctl --endpoints https://127.0.0.1:{client} {certificate.shown[0]}"
    failed = "exit status 1"
    commands = [
        Command("python node.py", ["n1 needs a secret", failed]),
        create,
        export,
        Command("python node.py > log 2>&1 &"),
        Command("until grep 'touch /.*/n1.etcd/found' log; do kill -0 $! || exit; sleep 0.1; done"),
        Command("touch n1.etcd/found"),
        Command("until grep ^ready log; do kill -0 $! || exit; sleep 0.1; done"),
        Command(f"{tool} put greeting hello", ["OK"]),
        Command(f"(unset TERCET_SECRET; TERCET_SECRET_FILE=votes.secret {tool} get greeting)", ["hello"]),
        certificate,
        Command(f"{etcdctl} get greeting", ["hello"]),
        Command("unset ETCDCTL_COMMAND_TIMEOUT ETCDCTL_DIAL_TIMEOUT"),
        Command(f"TERCET_SECRET=$(tercet secret) {tool} get greeting", ["has another secret", failed]),
        Command(f"(unset TERCET_SECRET; {tool} get greeting)", ["may require a secret", failed]),
        Command("grep 'has no secret' log"),
    ]
    with closing(Shell(folder)) as shell:
        run_commands(commands, shell)


def test_each_quoted_mismatch_is_in_the_code() -> None:
    section = GUIDE.partition(f"## {SECRET_HEADING}")[2].partition("\n## ")[0]
    quotes = re.findall(r"`(.*?)`", " ".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE)))
    code = (ROOT / "net/tls/mismatch.py").read_text()
    assert quotes
    assert [quote for quote in quotes if quote not in code] == []


def test_compaction_table_matches_the_code() -> None:
    assert f" {embedded.RETENTION_SECONDS / 60:g} minutes" in REFERENCE
    assert f" 1/{compactor._GROWTH_DIVISOR} " in REFERENCE


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stderr is not None
    assert any(text in line for line in process.stderr), f"the process ended without {text!r}"


@pytest.mark.costly
@pytest.mark.parametrize("server", ["hypercorn", "uvicorn"])
def test_web_server_ends_with_its_member_and_on_sigterm(server: str, folder: Path, stack: ExitStack) -> None:
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    web = folder / "web.py"
    option = f"listen_client_urls={endpoint!r} if name == 'n1' else None"
    web.write_text(web.read_text().replace("peers=PEERS", f"peers=PEERS, {option}"))

    def start(name: str) -> subprocess.Popen[str]:
        command = [sys.executable, f"on_{server}.py", name, str(ports[name])]
        process = stack.enter_context(
            subprocess.Popen(command, cwd=folder, text=True, stderr=subprocess.PIPE)
        )
        stack.callback(process.kill)
        return process

    n1, n2, n3 = map(start, ports)
    for process in (n1, n2, n3):
        read_until(process, "unning on http")
    url = f"http://127.0.0.1:{ports['n1']}"
    assert httpx.post(f"{url}/votes/ann", timeout=TIMEOUT, trust_env=False).json() == 1

    with tercet.connect_sync(endpoint, timeout=TIMEOUT) as db:
        (removed,) = (member.id for member in db.members() if member.name == "n3")

        def remove() -> bool:
            with suppress(tercet.Rejected):  # until the members have been connected for 5 s
                db.remove_member(removed)
                return True
            return False

        wait_until("the removal", remove)
    read_until(n3, "MemberStopped: n3 was removed")
    assert n3.wait(TIMEOUT) == 1

    n2.terminate()
    assert n2.wait(TIMEOUT) == 0

    # Without a quorum, and with a request in flight.
    with socket.create_connection(("127.0.0.1", ports["n1"]), TIMEOUT) as pending:
        pending.sendall(b"POST /votes/ann HTTP/1.1\r\nHost: n1\r\n\r\n")
        httpx.get(url, timeout=TIMEOUT, trust_env=False)  # by now, the server has read the earlier request
        n1.terminate()
        assert pending.recv(12) == b"HTTP/1.1 503"
    assert n1.wait(TIMEOUT) == 0

    n1 = start("n1")
    read_until(n1, "quorum")
    n1.terminate()
    assert n1.wait(TIMEOUT) == -signal.SIGTERM
