"""Reboots and failed starts under real systemd, on the cluster of docs/deploy.md, while a client writes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.docs.shell import sections
from tests.support.docs.workstation import Workstation, open_workstation
from tests.support.e2e.background_writer import BackgroundWriter
from tests.support.e2e.processes import wait_until
from tests.support.e2e.systemd_hosts import SystemdHost
from tests.support.paths import DOCS

pytestmark = [pytest.mark.nightly, pytest.mark.needs("ip", "curl")]

#: n1 and n2 are listed by name, and n3 by its address.
NAMES = "127.0.0.1 localhost\n10.0.0.1 n1.test\n10.0.0.2 n2.test\n"
GUIDE_CHANGES = {
    "peers=n1=${hosts[n1]},n2=${hosts[n2]}": "peers=n1=n1.test,n2=n2.test",
    "--member n1=": "--member n1=n1.test,",
    "--member n2=": "--member n2=n2.test,",
    "n1.crt  10.0.0.1": "n1.crt  n1.test, 10.0.0.1",
    # A copy is much faster than an installation.
    "for host in ${hosts[@]}; do install_tercet $host; done": "install_tercet 10.0.0.1; for n in 2 3; do"
    " ssh root@10.0.0.1 tar -cP /opt/tercet /usr/local/bin | ssh root@10.0.0.$n tar -xP; done",
}
HEADINGS = (
    "Install Tercet",
    "Create the certificates",
    "Configure and start the members",
    "Check the cluster",
)
#: By default, systemd gives up after this many starts within 10 s.
START_LIMIT = 5


@pytest.fixture(scope="module")
def workstation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workstation]:
    guide = (DOCS / "deploy.md").read_text()
    for old, new in GUIDE_CHANGES.items():
        assert old in guide
        guide = guide.replace(old, new)
    with open_workstation(tmp_path_factory.mktemp("systemd"), host_count=3) as opened:
        for host in opened.hosts:
            names_file(host).write_text(NAMES)
            # On a busy machine, failed starts would otherwise be too slow to reach the default limit.
            host.run("echo DefaultStartLimitIntervalSec=1h >> /etc/systemd/system.conf")
        for heading in HEADINGS:
            opened.follow(sections(guide)[heading])
        yield opened


@pytest.fixture
def hosts(workstation: Workstation) -> Iterator[list[SystemdHost]]:
    """Yield the hosts with running members. Afterward, check the writes that were acknowledged meanwhile."""
    start_members(workstation.hosts)
    with BackgroundWriter(workstation.connect) as writer:
        writer.wait_for_write()
        yield workstation.hosts
        start_members(workstation.hosts)
        writer.wait_for_write()
    with workstation.connect() as client:
        writer.check(client)


def names_file(host: SystemdHost) -> Path:
    return host.root / "etc/hosts"


def show(host: SystemdHost, name: str, unit: str = "tercet") -> str:
    return host.run(f"systemctl show --value --property {name} {unit}").strip()


def wait_until_active(host: SystemdHost, unit: str = "tercet") -> None:
    wait_until(f"{unit} is active on {host.name}", lambda: show(host, "ActiveState", unit) == "active")


def wait_for_log(host: SystemdHost, text: str) -> None:
    """Wait until the current process of the member has logged ``text``."""
    wait_until(
        text, lambda: text in host.run(f"journalctl _SYSTEMD_INVOCATION_ID={show(host, 'InvocationID')}")
    )


def start_members(hosts: list[SystemdHost]) -> None:
    for host in hosts:
        host.run("systemctl reset-failed; systemctl start --no-block tercet")
    for host in hosts:
        wait_until_active(host)


def test_member_stops_cleanly_and_returns_after_a_reboot(hosts: list[SystemdHost]) -> None:
    host = hosts[2]
    invocation = show(host, "InvocationID")
    host.reboot()
    assert show(host, "ActiveState") == "active"
    assert "Deactivated successfully" in host.run(f"journalctl INVOCATION_ID={invocation}")


def test_member_returns_if_its_address_comes_late(hosts: list[SystemdHost]) -> None:
    host = hosts[2]
    host.reboot(with_address=False)
    wait_until(
        "systemd has passed its default limit, or has given up",
        lambda: int(show(host, "NRestarts")) > START_LIMIT or show(host, "ActiveState") == "failed",
        seconds=300,
    )
    host.add_address()
    assert show(host, "ActiveState") != "failed"
    wait_until_active(host)


def test_member_returns_if_the_names_resolve_late(hosts: list[SystemdHost]) -> None:
    host = hosts[0]
    hosts[2].run("systemctl stop tercet")  # n1 would reach it without a name
    host.shut_down()
    for named in hosts[:2]:  # one working direction would be enough
        names_file(named).write_text("")
    host.boot()
    wait_for_log(host, "name resolution")
    assert show(host, "ActiveState") == "activating"
    for named in hosts[:2]:
        names_file(named).write_text(NAMES)
    wait_until_active(host)


def test_host_without_a_quorum_finishes_booting_and_its_member_waits(hosts: list[SystemdHost]) -> None:
    *others, host = hosts
    for other in others:
        other.run("systemctl stop tercet")
    host.shut_down()
    host.boot()
    wait_until_active(host, "multi-user.target")
    assert show(host, "Job"), "multi-user.target has waited for the member"
    host.wait_until_booted()
    assert show(host, "ActiveState") == "activating"
    start_members(others)
    wait_until_active(host)
    assert show(host, "NRestarts") == "0"


def test_wrong_setting_fails_the_restart_and_needs_only_a_correction(hosts: list[SystemdHost]) -> None:
    host = hosts[2]
    host.run("echo ETCD_LOG_LEVEL=wrong >> /etc/tercet/tercet.env; ! systemctl restart tercet")
    host.run("echo ETCD_LOG_LEVEL= >> /etc/tercet/tercet.env")
    wait_until_active(host)


def test_members_that_all_start_without_their_data_found_no_cluster(hosts: list[SystemdHost]) -> None:
    for host in hosts:
        host.run("systemctl stop tercet; mv /var/lib/tercet /var/lib/volume")
    for host in hosts:
        host.run("systemctl start --no-block tercet")
    wait_for_log(hosts[0], "Only if this is a new cluster")
    for host in hosts:
        host.run("systemctl stop tercet; rm -r /var/lib/tercet; mv /var/lib/volume /var/lib/tercet")


def test_removed_member_is_not_restarted(workstation: Workstation, hosts: list[SystemdHost]) -> None:
    host = hosts[2]
    member_id = "$(tercetctl member list | grep ', n3,' | cut -d, -f1)"
    workstation.run(f'while [ "{member_id}" ]; do tercetctl member remove {member_id} || sleep 1; done')
    wait_until("the member has exited", lambda: show(host, "ActiveState") == "inactive")
    host.reboot()
    state = show(host, "ActiveState")
    host.run("systemctl stop tercet; rm -r /var/lib/tercet/default.etcd")  # so that it joins again
    assert state in ("inactive", "failed")
