"""Run the program from ``docs/embed.md`` as a real cluster, also on three hosts with systemd."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import shutil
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
from tests.support.docs.workstation import open_workstation
from tests.support.e2e.processes import TIMEOUT, free_ports, wait_until
from tests.support.paths import DOCS, ROOT

GUIDE = (DOCS / "embed.md").read_text()
COMMANDS = sections(GUIDE.replace("\n### ", "\n## "))
SECRET_HEADING = "Close the cluster with a secret"
#: The guide's web.py on asyncio, with the signal handler of the tutorial.
ON_UVICORN = """
import asyncio, signal, sys
import tercet, uvicorn
from votes import PEERS, Votes
from web import create_app

async def main(name, address):
    port = int(address.partition(":")[2])
    async with tercet.member(name, peers=PEERS, machines=[Votes]) as db:
        server = uvicorn.Server(uvicorn.Config(create_app(db), port=port, timeout_graceful_shutdown=10))
        signal.signal(signal.SIGTERM, server.handle_exit)
        await server.serve()

asyncio.run(main(*sys.argv[1:]))
"""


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


def run_command_line(line: str) -> None:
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
            run_command_line(
                "tercetutl snapshot restore backup.db --name n1 --data-dir n1.etcd"
                f" --initial-cluster n1=http://{address} --initial-advertise-peer-urls http://{address}"
            )
            async with member(peers=program["PEERS"], initial_cluster_state="existing") as db:
                assert await db.call(votes.add, "ann") == 2

    trio.run(back_up_and_restore)


@pytest.mark.costly
def test_certificates_have_the_documented_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    section = (DOCS / "security.md").read_text().partition("# Certificates\n")[2].partition("\n#")[0]
    run_command_line(re.findall(r"^    (tercet certs .*)", section, re.MULTILINE)[0])
    names = set(re.findall(r"`(\w+\.(?:crt|key))`", section))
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
    create, export = COMMANDS[SECRET_HEADING]
    options = "--cacert certs/ca.crt --cert certs/app.crt --key certs/app.key"
    certificate = Command("tercet certs --from-secret --client app", [options])
    tool = f"tercetctl --endpoints 127.0.0.1:{client}"
    etcdctl = f"ETCDCTL_API=3 etcdctl --endpoints https://127.0.0.1:{client} {options}"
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
    messages = re.findall(r"^\| (.*?) \|", (DOCS / "troubleshooting.md").read_text(), re.MULTILINE)
    quotes = re.findall(r"`((?:has|may) [\w ]+ secret)`", " ".join(messages))
    code = (ROOT / "net/tls/mismatch.py").read_text()
    assert quotes
    assert [quote for quote in quotes if quote not in code] == []


def test_compaction_table_matches_the_code() -> None:
    storage = (DOCS / "storage.md").read_text()
    assert f" {embedded.RETENTION_SECONDS / 60:g} minutes" in storage
    assert f" 1/{compactor._GROWTH_DIVISOR} " in storage


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stderr is not None
    assert any(text in line for line in process.stderr), f"the process ended without {text!r}"


@pytest.mark.costly
@pytest.mark.parametrize("server", ["hypercorn", "uvicorn"])
def test_web_server_ends_with_its_member_and_on_sigterm(server: str, folder: Path, stack: ExitStack) -> None:
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    web = folder / f"on_{server}.py"
    source = ON_UVICORN if server == "uvicorn" else (folder / "web.py").read_text()
    option = f"listen_client_urls={endpoint!r} if name == 'n1' else None"
    web.write_text(source.replace("peers=PEERS", f"peers=PEERS, {option}"))

    def start(name: str) -> subprocess.Popen[str]:
        command = [sys.executable, web.name, name, f"127.0.0.1:{ports[name]}"]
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


def block_with(start: str) -> str:
    """Return the guide's only code block that begins with ``start``."""
    (block,) = re.findall(rf"^```\w+\n({re.escape(start)}.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)
    return str(block)


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.needs("ip", "curl")
def test_service_runs_on_three_hosts_under_systemd_and_replaces_a_lost_disk(tmp_path: Path) -> None:
    download = [sys.executable, "-m", "pip", "download", "--quiet", f"--dest={tmp_path / 'wheels'}"]
    subprocess.run(
        [*download, "--python-version=3.11", "--only-binary=:all:", "fastapi", "hypercorn"], check=True
    )
    files = {
        "votes.py": re.sub(r"PEERS = .*\n", block_with("PEERS"), block_with("# votes.py")),
        "web.py": block_with("# web.py"),
        "votes.service": block_with("[Unit]"),
    }
    export, wait, vote = COMMANDS["Check the cluster's health"]
    with open_workstation(tmp_path, host_count=3) as workstation:
        workstation.follow(COMMANDS[SECRET_HEADING])
        files["votes.secret"] = (workstation.checkout / "votes.secret").read_text()
        for number, host in enumerate(workstation.hosts, 1):
            shutil.copytree(workstation.checkout, host.root / "path/to/tercet", symlinks=True)
            (host.root / "etc/hosts").write_text("".join(f"10.0.0.{n} n{n}.example.com\n" for n in (1, 2, 3)))
            for name, text in files.items():
                (host.root / "root" / name).write_text(text)
            host.run("cd /root\n" + block_with("useradd").replace("NODE=n1", f"NODE=n{number}"))

        first, second, third = workstation.hosts
        request = block_with("touch").strip()
        wait_until("n1 logs the request", lambda: request in first.run("journalctl -u votes"))
        first.run(request)

        # The workstation cannot resolve the names, so a host takes its place.
        check = f"""
            set -a; . /etc/votes.env; PATH=$PATH:/opt/votes/bin; {export.text}
            until curl -s -o /dev/null n2.example.com:8000; do sleep 1; done
            {wait.text}
            {vote.text}
        """
        assert third.run(check).splitlines() == [*wait.shown, *vote.shown]
        second.run("systemctl stop votes; rm -r /var/lib/votes; systemctl start votes")
        assert third.run(check).splitlines() == [*wait.shown, "2"]
