"""Run every command in the runbooks, the operations guide and the discovery tutorial, and check its output.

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

from tests.support.docs.shell import Command, Shell, read_runbooks, run_commands, run_page, sections
from tests.support.paths import DOCS, ROOT

pytestmark = pytest.mark.costly

RUNBOOKS = read_runbooks()
#: test_deploy_guide.py runs the same runbooks with the other setup.
PRACTICE = [heading for heading in sections(RUNBOOKS) if heading != "Set up for production"]


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with closing(Shell(tmp_path_factory.mktemp("recipes"))) as made:
        yield made


@pytest.fixture
def practice_shell(tmp_path: Path) -> Iterator[Shell]:
    """A shell with a new practice cluster, for a test that departs from the runbooks' examples."""
    with closing(Shell(tmp_path)) as made:
        for heading in ("Set up for practice", "Set up the clients"):
            run_commands(sections(RUNBOOKS)[heading], made)
        yield made


def procedure(heading: str) -> list[Command]:
    """Return a runbook's commands, without those that simulate its situation."""
    runbooks = re.sub(r"\*\*Situation\.\*\*.*?\*\*Procedure\.\*\*", "", RUNBOOKS, flags=re.DOTALL)
    return sections(runbooks)[heading]


def test_at_least_ten_runbooks_follow_the_standard_structure() -> None:
    runbooks = re.split(r"^## (?!Set up )", RUNBOOKS, flags=re.MULTILINE)[1:]
    assert len(runbooks) >= 10
    for runbook in runbooks:
        labels = ("**Situation.**", "**Procedure.**", "**Result.**", "**Troubleshooting.**")
        positions = [runbook.find(label) for label in labels]
        assert -1 < positions[0] < positions[1] < positions[2] < positions[3], runbook.partition("\n")[0]


def test_runbooks_that_alerts_name_exist() -> None:
    alerts = " ".join((ROOT / "packaging/monitoring/alerts.yml").read_text().split())
    named = set(re.findall(r'runbook "(.+?)"', alerts))
    assert named
    assert named <= sections(RUNBOOKS).keys()


def test_operations_guide_produces_the_shown_output(tmp_path: Path) -> None:
    run_page((DOCS / "operations.md").read_text(), tmp_path)


@pytest.mark.nightly
@pytest.mark.needs("dig", "haproxy", "curl")
def test_discovery_tutorial_produces_the_shown_output(tmp_path: Path) -> None:
    run_page((DOCS / "reference/service-discovery.md").read_text(), tmp_path)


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
    run_commands(procedure("Schedule backups"), practice_shell)
    backup = tmp_path / "backups/now.db"
    backup.write_bytes(backup.read_bytes()[:-100])

    with pytest.raises(AssertionError, match=r"(?s)tercetutl snapshot restore.*exited with status"):
        run_commands(procedure("Restore after a disaster"), practice_shell)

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
    run_commands(sections(RUNBOOKS)[heading], shell)
