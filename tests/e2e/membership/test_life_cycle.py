"""The life cycle of real processes with TLS, while each node writes."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import tercet
from tercet.net.tls.commands import certs

from tests.support.e2e import ticket_node
from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, TIMEOUT, UTL, free_ports, wait_until

pytestmark = pytest.mark.costly


class Site:
    """Nodes in the working directory, with their tickets in NAME.out and their errors in NAME.err."""

    def __init__(self) -> None:
        self.peers: dict[str, str] = {}
        self.endpoints: dict[str, str] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def assign_addresses(self, names: str) -> None:
        for name in names:
            peer_port, client_port = free_ports(2)
            self.peers[name] = f"127.0.0.1:{peer_port}"
            self.endpoints[name] = f"https://127.0.0.1:{client_port}"

    def spawn(self, name: str, **options: Any) -> None:
        command = [
            sys.executable,
            "-P",
            ticket_node.__file__,
            name,
            json.dumps({"peers": self.peers, **options}),
        ]
        with open(f"{name}.out", "ab") as out, open(f"{name}.err", "wb") as err:
            self.processes[name] = subprocess.Popen(command, stdout=out, stderr=err)

    def start(self, names: str) -> None:
        """Start nodes together, and wait until each has bought a ticket."""
        for name in names:
            self.spawn(name, tls="certs", listen_client_urls=self.endpoints[name])
        counts = {name: len(tickets(name)) for name in names}
        wait_until(
            lambda: "".join(Path(f"{name}.err").read_text() for name in names),
            lambda: all(len(tickets(name)) > counts[name] for name in names),
        )

    def stop(self, names: str, number: signal.Signals = signal.SIGTERM) -> None:
        for name in names:
            self.processes[name].send_signal(number)
        for name in names:
            status = self.processes[name].wait(TIMEOUT)
            assert status == 0 or number == signal.SIGKILL, Path(f"{name}.err").read_text()

    def member_ids(self) -> dict[str, int]:
        with tercet.connect_sync(list(self.endpoints.values()), tls="certs", timeout=TIMEOUT) as db:
            return {member.name: member.id for member in db.members()}

    def check(self) -> str:
        """Check the membership and all acknowledged tickets, and return the name of the leader."""
        acknowledged = tickets("*")
        with tercet.connect_sync(
            [self.endpoints[name] for name in self.peers], tls="certs", timeout=TIMEOUT
        ) as db:
            sold = db.call(ticket_node.Tickets.sold)
            members = db.members()
            leader_id = wait_until("a leader", lambda: db.status().leader)
        assert set(acknowledged) <= set(sold), "a ticket is lost"
        assert len({buyer for _, buyer in sold}) == len(sold), "a call was repeated"
        assert sorted((member.name, *member.peer_urls, member.is_learner) for member in members) == [
            (name, f"https://{address}", False) for name, address in self.peers.items()
        ]
        return next(member.name for member in members if member.id == leader_id)


def tickets(pattern: str) -> list[tuple[int, str]]:
    text = "".join(path.read_text() for path in Path().glob(f"{pattern}.out"))
    return [(int(number), buyer) for number, buyer in re.findall(r"ticket (\d+) (\w+)\n", text)]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.chdir(tmp_path)
    members = [f"--member={name}=127.0.0.1" for name in "abcde"]
    assert CliRunner().invoke(certs, [*members, "--client=app"]).exit_code == 0
    site = Site()
    yield site
    site.stop("".join(site.processes), signal.SIGKILL)


@pytest.mark.nightly
def test_cluster_grows_is_wiped_and_shrinks_under_writes(site: Site) -> None:
    site.assign_addresses("a")
    site.start("a")
    site.stop("a")
    site.assign_addresses("bc")
    site.start("abc")
    site.check()
    site.assign_addresses("de")
    site.start("de")

    for role in ("follower", "leader", "founder"):
        leader = site.check()
        name = {"follower": "c" if leader == "b" else "b", "leader": leader, "founder": "a"}[role]
        site.stop(name, signal.SIGKILL)
        shutil.rmtree(f"{name}.etcd")
        site.start(name)

    leader = site.check()
    leaving = leader + ("d" if leader == "e" else "e")
    site.stop(leaving, signal.SIGUSR1)
    for name in leaving:
        del site.peers[name]
    site.check()


def run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.nightly
@pytest.mark.parametrize("keeps_data", [False, True])
def test_leader_moves_under_writes(site: Site, keeps_data: bool) -> None:
    """Both ways of "Move a node" in docs/membership.md."""
    site.assign_addresses("abc")
    site.start("abc")
    name = site.check()
    old_id = site.member_ids()[name]
    old_endpoint = site.endpoints[name]
    site.assign_addresses(name)
    if keeps_data:
        tls = ("--cacert=certs/ca.crt", "--cert=certs/app.crt", "--key=certs/app.key")
        update = ("member", "update", f"{old_id:x}", f"--peer-urls=https://{site.peers[name]}")
        run(*CTL, *CTL_TIMEOUT_FLAGS, *tls, f"--endpoints={old_endpoint}", *update)
    site.stop(name)
    if not keeps_data:
        shutil.move(f"{name}.etcd", "aside")
    site.start(name)
    for other in "abc".replace(name, ""):  # each gets the new list, while the moved node keeps the quorum
        site.stop(other)
        site.start(other)
    site.check()
    assert (site.member_ids()[name] == old_id) == keeps_data


@pytest.mark.nightly
def test_all_nodes_move_through_a_recovery_of_the_newest_data(site: Site) -> None:
    """The steps of "Move without a quorum" in docs/membership.md."""

    def log_position(name: str) -> tuple[int, int]:
        table = run(*UTL, "recover", "--dry-run", f"{name}.etcd")
        [(term, index)] = re.findall(rf"^{name} +(\d+) +(\d+) ", table, re.MULTILINE)
        return int(term), int(index)

    site.assign_addresses("abc")
    site.start("abc")
    site.stop("a")
    sold = len(tickets("b"))
    wait_until("a ticket that a lacks", lambda: len(tickets("b")) > sold + 1)
    site.stop("bc")
    *others, newest = sorted("abc", key=log_position)
    run(*UTL, "recover", f"{newest}.etcd")
    for name in others:
        shutil.move(f"{name}.etcd", f"{name}.aside")
    site.assign_addresses("abc")
    site.start("abc")
    site.check()


def test_node_without_a_members_certificate_cannot_join_and_says_why(site: Site) -> None:
    site.assign_addresses("abc")
    site.spawn("a", tls="certs", peers={"a": site.peers["a"]})
    wait_until("the first ticket", lambda: tickets("a"))
    site.stop("a")
    site.start("a")  # it now lists the others, so only TLS keeps them out
    site.spawn(
        "b",
        peer_cert_file="certs/app.crt",
        peer_key_file="certs/app.key",
        peer_trusted_ca_file="certs/ca.crt",
    )
    site.spawn("c")
    for name in "bc":
        errors = Path(f"{name}.err").read_text
        wait_until(
            errors,
            lambda errors=errors: re.search(
                "cannot reach a at [^;]*; [^;]* (use TLS|or certificates)", errors()
            ),
        )
        del site.peers[name]
    site.check()
