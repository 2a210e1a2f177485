"""Build Debian root directories, cache them in ``.tools/roots``, and run commands in them. Needs root."""

from __future__ import annotations

import fcntl
import hashlib
import shutil
import subprocess
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.support.paths import ROOT, TOOLS

ROOTS: Final = TOOLS / "roots"
ENVIRONMENT: Final = {
    "PATH": "/usr/local/bin:/usr/sbin:/usr/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
#: A command prefix. The command ends with the calling thread, and lacks the capabilities for the machine's
#: clock, modules, security policy and logs. This prevents accidents, and is not a security boundary.
RESTRICTED: Final = (
    "setpriv",
    "--pdeathsig=KILL",
    "--bounding-set=-sys_time,-sys_module,-sys_rawio,-mac_admin,-syslog,-audit_control,-audit_read",
)
BASH: Final = ("bash", "-euo", "pipefail", "-c")

_BUILD_SECONDS: Final = 3600
_UNSHARE: Final = ("unshare", "--mount", "--pid", "--uts", "--ipc", "--kill-child")
_SYSTEMD: Final = "systemd-sysv dbus iproute2 procps curl"


def python_root() -> Path:
    """Return a minimal Debian 12 with Python. It cannot boot."""
    return _with_packages(_minimal_root("bookworm"), "python3 python3-venv")


def server_root() -> Path:
    """Return Debian 12 with Python, systemd and sshd."""
    return _with_packages(python_root(), f"{_SYSTEMD} openssh-server")


def engines_root() -> Path:
    """Return Debian 13 with systemd, Podman, Docker, Compose and containerd."""
    return _with_packages(
        _minimal_root("trixie"),
        f"{_SYSTEMD} nftables iptables podman buildah crun netavark aardvark-dns catatonit podman-compose"
        " docker.io docker-cli docker-compose containerd containernetworking-plugins",
    )


def copy_root(root: Path, target: Path) -> None:
    """Copy a root to a new directory. Callers must not change a cached root."""
    subprocess.run(["cp", "--archive", "--reflink=auto", root, target], check=True)


def enter_command(root: Path, binds: Mapping[Path, str] | None = None) -> list[str]:
    """Return a command prefix that enters ``root``. ``binds`` maps directories to their paths there."""
    script = Path(__file__).with_name("enter_root.sh")
    mounts = [f"{source.resolve()}:{target}" for source, target in (binds or {}).items()]
    return [*RESTRICTED, *_UNSHARE, str(script), str(root.resolve()), *mounts, "--"]


def run_in_root(root: Path, script: str, binds: Mapping[Path, str] | None = None) -> None:
    """Run a Bash script in ``root``, on the caller's network. Its mounts and processes end with it."""
    command = [*enter_command(root, binds), *BASH, script]
    subprocess.run(command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, check=True, timeout=_BUILD_SECONDS)


def _cached(name: str, build: Callable[[Path], None]) -> Path:
    ROOTS.mkdir(parents=True, exist_ok=True)
    root = ROOTS.resolve() / name
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            unfinished = root.with_suffix(".new")
            shutil.rmtree(unfinished, ignore_errors=True)
            build(unfinished)
            unfinished.rename(root)
    return root


def _minimal_root(suite: str) -> Path:
    return _cached(suite, partial(_bootstrap, suite))


def _bootstrap(suite: str, root: Path) -> None:
    subprocess.run(["make", "--silent", "debootstrap"], cwd=ROOT, check=True)
    command = [*_UNSHARE, "--mount-proc", "/usr/sbin/debootstrap", "--variant=minbase", suite, str(root)]
    subprocess.run(command, check=True, timeout=_BUILD_SECONDS)


def _with_packages(base: Path, packages: str) -> Path:
    digest = hashlib.sha256(packages.encode()).hexdigest()[:8]
    return _cached(f"{base.name}-{digest}", partial(_install, base, packages))


def _install(base: Path, packages: str, root: Path) -> None:
    copy_root(base, root)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    # pip trusts the same authorities as this machine, which may use a package mirror.
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / "etc/pip-ca.crt")
    (root / "etc/pip.conf").write_text("[global]\ncert = /etc/pip-ca.crt\n")
    script = f"""
        printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin /usr/sbin/policy-rc.d  # start no services
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io {packages}
        apt-get clean
    """
    run_in_root(root, script)
