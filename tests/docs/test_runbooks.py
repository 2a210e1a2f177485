"""Run the commands of the operator's pages and of the discovery tutorial, and check their output.

In expected output, ``...`` matches anything and whitespace is normalized. ``exit status N`` gives the
expected exit status; the default is 0.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import pairwise, product
from pathlib import Path

import pytest

from tercet.net.real.client_world import client_world
from tercet.net.tls.context import ClientCredentials, ServerCredentials
from tercet.net.tls.directory import check_member
from tercet.net.tls.settings import ClientTls, TlsSettings

from tests.support.docs.runbooks import NEED_HOSTS, exercises, expand, read_exercises
from tests.support.docs.shell import Command, Shell, run_commands, run_page, sections
from tests.support.paths import DOCS
from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.costly

EXERCISES = exercises()
#: test_deploy_guide.py runs all exercises, on hosts with systemd.
PRACTICE = [heading for heading in EXERCISES if heading not in NEED_HOSTS]
EMBEDDED_NODE = """
import sys, tercet, trio

async def main(name, peers, client):
    options = {"data_dir": "default.etcd", "listen_client_urls": f"http://{client}"}
    async with tercet.member(name, peers=dict(peer.split("=") for peer in peers.split(",")), **options):
        print("ready to serve", file=sys.stderr)
        await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""
#: Each changes how the practice cluster starts its members.
KINDS_OF_CLUSTER = {
    "standalone": ":",
    "embedded": "run_member() { cd $1; exec python ../node.py $1 $peers $(client $1); }",
    "etcd's flags": """for n in n1 n2 n3; do
        configure $n ETCD_PEERS= ETCD_INITIAL_CLUSTER=${peers//=/=http://}
        configure $n ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS=http://$(peer $n)
    done""",
}
START_ALL = Command("(for n in n1 n2 n3; do start $n & done; wait)")


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with closing(Shell(tmp_path_factory.mktemp("recipes"))) as made:
        yield made


@pytest.fixture
def practice_shell(tmp_path: Path) -> Iterator[Shell]:
    """A shell with a new practice cluster, for a test that departs from the exercises."""
    with closing(Shell(tmp_path)) as made:
        for heading in ("Set up for practice", "Set up the clients"):
            run_commands(EXERCISES[heading], made)
        yield made


def procedure(heading: str) -> list[Command]:
    """Return an exercise's commands, without those that simulate its situation."""
    return exercises(re.sub(r"Situation:.*?Procedure:", "", read_exercises(), flags=re.DOTALL))[heading]


def test_local_cluster_gains_a_learner_and_tests_a_backup(tmp_path: Path) -> None:
    (add_learner,) = sections((DOCS / "membership.md").read_text())["With etcd's flags"]
    start_trial = (DOCS / "backup.md").read_text().partition("## Test a backup")[2].split("```")[1]
    functions = [
        Command(f"add_learner() {{ {add_learner.text}; }}"),
        Command(f"start_trial() {{ {start_trial.removeprefix('sh')} }}"),
    ]
    with closing(Shell(tmp_path)) as shell:
        run_commands([*functions, *exercises(read_exercises("local_cluster.md"))[""]], shell)


@pytest.mark.parametrize("kind", nightly_except(KINDS_OF_CLUSTER, ["embedded"]))
def test_backup_is_restored_in_a_running_cluster_with_a_secret(
    kind: str, practice_shell: Shell, tmp_path: Path
) -> None:
    (tmp_path / "node.py").write_text(EMBEDDED_NODE)
    situation = [
        Command("lose n1 n2 n3; unset ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY; scheme=http"),
        Command("export TERCET_SECRET=$(tercet secret) ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS//https/http}"),
        Command(
            "for n in n1 n2 n3; do configure $n ETCD_TLS_DIR= ETCD_INITIAL_CLUSTER_TOKEN=production; done"
        ),
        Command(KINDS_OF_CLUSTER[kind]),
        START_ALL,
        Command("wait_healthy; tercetctl put greeting hello"),
        *procedure("Save a snapshot"),
        Command("tercetctl put greeting later"),
    ]
    run_commands(situation, practice_shell)

    steps = procedure("Restore a backup")
    if kind == "etcd's flags":
        steps = [
            Command("for n in n1 n2 n3; do on $n dd of=backup.db < backup.db; done"),
            Command("follow backup.md#Restore a backup [4:5] on n1 n2 n3"),
            Command("for n in n1 n2 n3; do stop $n; done"),
            Command("follow backup.md#Restore a backup [1:3] on n1 n2 n3"),
            START_ALL,
            Command("wait_healthy", ["Healthy: 3 of 3 voters up"]),
        ]
    run_commands(expand(steps), practice_shell)

    for name in ("n1", "n2", "n3"):
        read = Command(f"ETCDCTL_ENDPOINTS=$(client {name}) tercetctl get greeting", ["hello"])
        run_commands([read], practice_shell)


@pytest.mark.nightly
@pytest.mark.needs("dig", "haproxy", "curl")
def test_discovery_tutorial_produces_the_shown_output(tmp_path: Path) -> None:
    run_page((DOCS / "reference/service-discovery.md").read_text(), tmp_path)


@pytest.mark.nightly
def test_quorum_is_recovered_from_another_survivor_than_in_the_example(practice_shell: Shell) -> None:
    situation = [
        # A linearizable read ensures that the survivor has the key.
        Command("ETCDCTL_ENDPOINTS=https://$(client n3) tercetctl get greeting", ["hello"]),
        Command("lose n1 n2"),
        Command('until tercet top --once | grep "Quorum lost: 1 of 3"; do sleep 0.2; done'),
    ]
    run_commands(situation, practice_shell)

    for command in procedure("Recover from a lost quorum"):
        run_commands([Command(command.text.replace("survivor=n1", "survivor=n3"))], practice_shell)

    run_commands([Command("tercetctl get greeting", ["hello"])], practice_shell)


def test_restoring_a_truncated_backup_leaves_the_cluster_running(
    practice_shell: Shell, tmp_path: Path
) -> None:
    run_commands(procedure("Save a snapshot"), practice_shell)
    backup = tmp_path / "backup.db"
    backup.write_bytes(backup.read_bytes()[:-100])

    with pytest.raises(AssertionError, match=r"(?s)tercetutl snapshot restore.*exited with status"):
        run_commands(procedure("Restore a backup"), practice_shell)

    assert not list(tmp_path.glob("n*/aside-*"))
    run_commands([Command("tercetctl get greeting", ["hello"])], practice_shell)


def check_mutual_trust(server: Path, dialer: Path) -> None:
    """Check that n1 starts with the first directory, and accepts only the right names of the second one."""
    world = client_world("test")
    check_member(world, str(server), "n1", ["https://127.0.0.1:1"])

    def handshake(name: str, server_trusts: str, dialer_trusts: str) -> None:
        settings = TlsSettings(
            f"{server}/n1.crt", f"{server}/n1.key", trusted_ca_file=f"{server}/{server_trusts}"
        )
        files = ClientTls(f"{dialer}/{dialer_trusts}", f"{dialer}/{name}.crt", f"{dialer}/{name}.key")
        inbound = ssl.MemoryBIO()
        outbound = ssl.MemoryBIO()
        dialing = (
            ClientCredentials(world, files).context().wrap_bio(outbound, inbound, server_hostname="localhost")
        )
        serving = ServerCredentials(world, settings).context().wrap_bio(inbound, outbound, server_side=True)
        for side in (dialing, serving, dialing):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        serving.do_handshake()

    handshake("root", server_trusts="ca.crt", dialer_trusts="ca.crt")
    handshake("n2", server_trusts="n1.crt", dialer_trusts="n2.crt")
    with pytest.raises(ssl.SSLCertVerificationError):  # a client on the peer port
        handshake("root", server_trusts="n1.crt", dialer_trusts="ca.crt")


@pytest.mark.nightly
@pytest.mark.needs("curl")
def test_hosts_one_step_apart_connect_while_the_ca_is_replaced(practice_shell: Shell, tmp_path: Path) -> None:
    """Open connections would hide a step that locks a host out, so this test makes new ones."""
    record_steps = Command("copy_certificates() { cp -r certs step$((++step)); }; copy_certificates")
    run_commands([record_steps, *procedure("Replace the CA")], practice_shell)

    steps = sorted(tmp_path.glob("step*"))
    assert len(steps) == 4
    for pair in pairwise(steps):
        for server, dialer in product(pair, repeat=2):
            check_mutual_trust(server, dialer)


@pytest.mark.needs("etcd", "etcdctl", "curl", "jq")
@pytest.mark.parametrize("heading", PRACTICE)
def test_runbook_commands_produce_the_shown_output(heading: str, shell: Shell) -> None:
    run_commands(EXERCISES[heading], shell)
