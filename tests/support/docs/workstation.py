"""The workstation of docs/deploy.md: a shell in a checkout, with SSH access to empty hosts. Needs root."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

import tercet

from .shell import Command, Shell, run_commands
from tests.support.e2e.debian_roots import server_root
from tests.support.e2e.systemd_hosts import SystemdHost, booted_host, private_network
from tests.support.paths import ROOT


@dataclass
class Workstation:
    checkout: Path
    shell: Shell
    hosts: list[SystemdHost]  # from 10.0.0.1 on

    def follow(self, commands: list[Command]) -> None:
        """Run commands of a guide. A failure inside a loop or a function fails too."""
        failed = self.checkout / "failed"
        for command in commands:
            failed.write_text("")
            try:
                run_commands([command], self.shell)
                assert command.status or not failed.read_text(), f"{command.text}\n{failed.read_text()}"
            except AssertionError as error:
                for host in self.hosts:
                    error.add_note(host.run("journalctl --unit 'tercet*' --lines 20", check=False))
                raise

    def run(self, text: str) -> None:
        self.follow([Command(text)])

    def connect(self) -> tercet.SyncClient:
        endpoints = [f"https://{host.address}:2379" for host in self.hosts]
        return tercet.connect_sync(endpoints, tls=self.checkout / "certs", user="root", timeout=60)


@contextmanager
def open_workstation(directory: Path, host_count: int) -> Iterator[Workstation]:
    """Boot the hosts, and move this thread to their network."""
    if os.geteuid() != 0:
        pytest.skip("test hosts need root")
    subprocess.run(["make", "--silent", "ssh"], cwd=ROOT, check=True)
    root = server_root()
    checkout, wheels, key = directory / "checkout", directory / "wheels", directory / "key"
    _copy_checkout(checkout)
    _download_wheels(wheels)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    ssh_config = directory / "ssh_config"
    ssh_config.write_text(
        f"IdentityFile {key}\nUserKnownHostsFile {directory}/known_hosts\nStrictHostKeyChecking accept-new\n"
        "BatchMode yes\nKexAlgorithms curve25519-sha256\n"  # the default takes several times the CPU time
    )
    with private_network(), ExitStack() as stack:
        numbers = range(1, host_count + 1)
        hosts = [stack.enter_context(booted_host(root, number, {wheels: "/wheels"})) for number in numbers]
        for host in hosts:
            (host.root / "root/.ssh").mkdir(exist_ok=True)
            shutil.copy(f"{key}.pub", host.root / "root/.ssh/authorized_keys")
            (host.root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
            (host.root / "etc/apt/sources.list").write_text("")
        shell = Shell(checkout, own_network=False)
        stack.callback(shell.process.communicate)
        stack.callback(shell.kill)
        shell.run(f"""
            export PIP_NO_INDEX=1 PIP_FIND_LINKS={wheels}
            shopt -s expand_aliases; alias ssh='ssh -F {ssh_config}' scp='scp -F {ssh_config}'
            set -E; trap 'echo "$BASH_COMMAND" >> {checkout}/failed' ERR
        """)
        yield Workstation(checkout, shell, hosts)


def _copy_checkout(target: Path) -> None:
    target.mkdir()
    script = 'git ls-files -z ":!tests" | xargs -0 cp --parents --no-dereference --target-directory "$0"'
    subprocess.run(["sh", "-c", script, target], cwd=ROOT, check=True)


def _download_wheels(target: Path) -> None:
    """Download the pinned dependencies, and the newest ones, which pip would choose without the pins."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    requirements = [*project["project"]["dependencies"], *project["build-system"]["requires"], "pydantic"]
    download = [sys.executable, "-m", "pip", "download", "--quiet", f"--dest={target}"]
    for_hosts = ["--python-version=3.11", "--only-binary=:all:"]
    for pins in (["--constraint=constraints.txt"], []):
        subprocess.run([*download, *for_hosts, *pins, *requirements], cwd=ROOT, check=True)
