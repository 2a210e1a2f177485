"""Check the settings of docs/deploy.md, and run it and the runbooks on hosts with systemd and sshd."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tercet.net.config.access import guard_node
from tercet.net.config.command_line import parse

from tests.support.docs.runbooks import exercises
from tests.support.docs.shell import Command, sections
from tests.support.docs.workstation import Workstation, open_workstation
from tests.support.e2e.background_writer import BackgroundWriter
from tests.support.e2e.processes import wait_until
from tests.support.paths import DOCS, ROOT

GUIDE = (DOCS / "deploy.md").read_text()
NEW_VERSION = "999.0"
#: The parts of the practice setup that the exercises need. The first runbook restarts the members.
FOR_EXERCISES = """
lose() {
  for n; do
    ssh root@${hosts[$n]} 'systemctl kill --signal KILL tercet; systemctl stop tercet'
    on $n rm -r default.etcd
  done
}
for n in n1 n2 n3; do configure $n ETCD_QUOTA_BACKEND_BYTES=16777216; done
"""
BEFORE_THE_CLUSTER_RUNS = ("", "Install Tercet", "Create the certificates", "Configure and start the members")
#: Writes during these runbooks may be lost, but earlier ones must remain.
MAY_LOSE_NEW_WRITES = ("Recover from a lost quorum", "Save a snapshot", "Restore a backup")
#: These lose the earlier data, and the workstation's certificate may not work after them.
BEGIN_WITH_A_NEW_CLUSTER = (
    "Give a cluster a secret", "Rotate the secret", "Enable TLS", "Migrate from and to etcd",
)  # fmt: skip


def test_settings_require_certificates_and_a_request_to_found() -> None:
    text = GUIDE.replace("$name", "n1").replace("$peers", "n1=10.0.0.1,n3=10.0.0.3")
    startup = parse([], dict(re.findall(r"(ETCD_\w+)=([^\s;]+)", text)))
    config = startup.config
    assert startup.warnings == ()
    assert guard_node(config, startup.given).founds_only_on_request
    assert config.client_tls.client_cert_auth and config.peer_tls.client_cert_auth
    assert config.peer_tls.trusted_ca_file != config.client_tls.trusted_ca_file


def follow_under_writes(workstation: Workstation, commands: list[Command]) -> BackgroundWriter:
    with BackgroundWriter(workstation.connect) as writer:
        writer.wait_for_write()
        workstation.follow(commands)
        writer.wait_for_write()
    return writer


def check_hosts(workstation: Workstation) -> None:
    """Check the hosts of the members, after authentication was enabled and Tercet was upgraded."""
    pins = set((ROOT / "constraints.txt").read_text().splitlines())
    first, second, _replaced, third = workstation.hosts
    for host in (first, second, third):
        assert NEW_VERSION in host.run("journalctl --unit tercet | grep 'starting tercet' | tail -n 1")
        assert set(host.run("/opt/tercet/bin/pip freeze --exclude tercet").split()) <= pins
        host.run("systemctl start tercet-backup; test -s /var/cache/tercet-backup/backup.prom")
        assert host.run("find /var/lib/tercet ! -user tercet; find /etc/tercet -name ca.key") == ""


def check_waiting_without_data(workstation: Workstation) -> None:
    """Start all members without their volumes, and then with them again."""
    hosts = workstation.hosts[:3]
    for host in hosts:
        host.run("systemctl stop tercet; mv /var/lib/tercet /var/lib/volume")
    for host in hosts:
        host.run("systemctl start --no-block tercet")
    advice = "touch /var/lib/tercet/default.etcd/found"
    wait_until(
        "n1 waits for a request", lambda: advice in hosts[0].run("curl -s 127.0.0.1:2381/readyz || true")
    )
    for host in hosts:
        host.run("systemctl stop tercet; rm -r /var/lib/tercet; mv /var/lib/volume /var/lib/tercet")
    workstation.run("(for host in ${hosts[@]}; do ssh -n root@$host systemctl start tercet & done; wait)")


@pytest.mark.nightly
@pytest.mark.timeout(3600)  # it takes about 8 CPU minutes
@pytest.mark.needs("ip", "curl", "jq", "etcd", "etcdctl")
def test_guide_and_runbooks_work_under_systemd_and_keep_acknowledged_writes(tmp_path: Path) -> None:
    guide = sections(GUIDE)
    runbooks = exercises() | {"Set up for practice": [Command(FOR_EXERCISES)]}
    with open_workstation(tmp_path, host_count=4) as workstation:
        for heading in BEFORE_THE_CLUSTER_RUNS:
            workstation.follow(guide.pop(heading))
        check_waiting_without_data(workstation)
        writers = [follow_under_writes(workstation, commands) for commands in guide.values()]
        workstation.run(f"export SETUPTOOLS_SCM_PRETEND_VERSION_FOR_TERCET={NEW_VERSION}")
        for heading, commands in runbooks.items():
            print(heading)
            if heading in (*MAY_LOSE_NEW_WRITES, *BEGIN_WITH_A_NEW_CLUSTER):
                workstation.follow(commands)
            else:
                writers.append(follow_under_writes(workstation, commands))
            if heading in BEGIN_WITH_A_NEW_CLUSTER:
                writers.clear()
                continue
            with workstation.connect() as client:
                for writer in writers:
                    writer.check(client)
            if heading == "Upgrade":
                check_hosts(workstation)
