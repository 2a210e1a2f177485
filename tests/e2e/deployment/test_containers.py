"""Run the container commands of ``packaging/README.md`` with Podman and Compose, on a host with systemd."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest

import tercet

from tests.support.e2e.background_writer import BackgroundWriter
from tests.support.e2e.container_image import image_archive
from tests.support.e2e.debian_roots import engines_root
from tests.support.e2e.systemd_hosts import SystemdHost, booted_host, private_network
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.needs("git", ROOT / ".git"),
    pytest.mark.skipif(os.geteuid() != 0, reason="test hosts need root"),
]

SECTION = (ROOT / "packaging/README.md").read_text().split("\n## Containers\n")[1].split("\n## ")[0]
BUILD, RUN_ONE, FOUND, REPLACE_VOLUME, UPGRADE = re.findall(r"```sh\n(.*?)```", SECTION, re.DOTALL)
COMPOSE = "podman compose -f packaging/compose.yaml"
PORTS = {"n1": 2379, "n2": 22379, "n3": 32379}
#: The host forwards port RELAY_OFFSET + N of its address to 127.0.0.1:N, so that a client outlives a reboot.
RELAY_OFFSET = 1000
#: A test host may not raise its limits.
CONTAINERS_CONF = '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\n'


@pytest.fixture
def host() -> Iterator[SystemdHost]:
    """A host that has the image, and ``compose.yaml`` in ``/packaging``."""
    root, archive = engines_root(), image_archive()
    with private_network(), booted_host(root, 1, {archive.parent: "/images"}) as host:
        (host.root / "etc/containers/containers.conf").write_text(CONTAINERS_CONF)
        (host.root / "packaging").mkdir()
        shutil.copy(ROOT / "packaging/compose.yaml", host.root / "packaging")
        # Docker's firewall rules would block other hosts even from a port that Podman has published to them.
        host.run("systemctl mask --now docker.socket docker containerd; nft flush ruleset")
        host.run(f"podman load -i /images/{archive.name}")
        for port in PORTS.values():
            install_relay(host, port)
        yield host
        print(host.run("journalctl --no-pager --lines 300; podman ps --all", check=False))


def install_relay(host: SystemdHost, port: int) -> None:
    units = host.root / "etc/systemd/system"
    (units / f"relay-{port}.socket").write_text(
        f"[Socket]\nListenStream={RELAY_OFFSET + port}\n[Install]\nWantedBy=sockets.target\n"
    )
    (units / f"relay-{port}.service").write_text(
        f"[Service]\nExecStart=/usr/lib/systemd/systemd-socket-proxyd 127.0.0.1:{port}\n"
    )
    host.run(f"systemctl enable --now relay-{port}.socket")


def connect(host: SystemdHost, *names: str) -> tercet.SyncClient:
    return tercet.connect_sync([f"{host.address}:{RELAY_OFFSET + PORTS[name]}" for name in names], timeout=30)


def wait_until_ready(host: SystemdHost, port: int) -> None:
    host.run(f"curl -fsS -m 5 --retry 90 --retry-delay 1 --retry-all-errors 127.0.0.1:{port}/readyz")


def check_closed_to_other_hosts(host: SystemdHost, port: int) -> None:
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host.address, port), timeout=30).close()


def check_members(host: SystemdHost, writer: BackgroundWriter) -> dict[str, int]:
    """Check that three voters run, and have every acknowledged write. Return their IDs by name."""
    assert sorted(host.run(f"{COMPOSE} ps --services --status running").split()) == list(PORTS)
    writer.wait_for_write()
    for name, port in PORTS.items():
        wait_until_ready(host, port)
        check_closed_to_other_hosts(host, port)
        with connect(host, name) as client:
            writer.check(client)
            members = client.members()
        assert sorted(member.name for member in members) == list(PORTS)
        assert not any(member.is_learner for member in members)
    return {member.name: member.id for member in members}


def container_ids(host: SystemdHost) -> set[str]:
    return set(host.run("podman ps --quiet").split())


def test_image_has_its_version_and_accepts_the_commands_of_the_etcd_image(host: SystemdHost) -> None:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True)
    for command in ("--version", "etcd -version", "/usr/local/bin/etcd --version", "sh -c 'etcd --version'"):
        assert f"+g{commit[:9]}" in host.run(f"podman run --rm tercet {command}")
    for program in ("etcdctl", "etcdutl"):
        assert f"{program} version" in host.run(f"podman run --rm tercet {program} version")
    assert "ETCD_" not in host.run("podman run --rm tercet env")  # a variable conflicts with its flag

    advertise = "-e ETCD_ADVERTISE_CLIENT_URLS=http://n1:2379"
    for options in (
        "",
        advertise,
        f"{advertise} -e ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
        "--hostname n1 -e ETCD_PEERS=default=n1",
    ):
        host.run(RUN_ONE.replace("podman run", f"podman run {options}"))
        wait_until_ready(host, 2379)
        check_closed_to_other_hosts(host, 2379)
        with connect(host, "n1") as client:
            if options:
                assert client.get("greeting") == "hello"
            else:
                client.put("greeting", "hello")
        host.run("podman rm -f tercet")


def test_compose_cluster_keeps_acknowledged_writes(host: SystemdHost) -> None:
    host.run(FOUND)  # "up --wait" fails unless the health checks pass
    with BackgroundWriter(lambda: connect(host, *PORTS)) as writer:
        founders = check_members(host, writer)

        host.reboot()
        assert check_members(host, writer) == founders

        host.run(REPLACE_VOLUME)
        members = check_members(host, writer)
        assert [name for name in PORTS if members[name] != founders[name]] == ["n1"]

        old_containers = container_ids(host)
        host.run(UPGRADE)
        assert check_members(host, writer) == members
        assert container_ids(host).isdisjoint(old_containers)

        host.kill()
        host.boot()
        host.wait_until_booted()
        assert check_members(host, writer) == members
    print(f"{len(writer.acknowledged)} writes were acknowledged, and {len(writer.failures)} failed")

    host.run(f"{COMPOSE} down --volumes; {COMPOSE} up --detach")
    host.run("until [[ $(podman logs packaging-n1-1 2>&1) = *'no node has data'* ]]; do sleep 2; done")
    assert host.run("podman healthcheck run packaging-n1-1", check=False) == "unhealthy\n"
