"""Launch members as child processes of Tercet, or of any program that accepts etcd's flags.

``tercet cluster``, the campaigns, the benchmarks and the tests share these functions. Each has its own way to
choose ports and to decide that a member is ready.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from ..common import portable
from ..common.python_command import python_command
from ..common.secret_variables import without_secret

#: The command that runs this installation of Tercet.
TERCET: Final = python_command("-m", "tercet")


def member_flags(
    name: str,
    data_dir: Path,
    client_url: str,
    peer_url: str,
    initial_cluster: Mapping[str, str],
    token: str,
    *,
    listen_peer_url: str = "",
) -> list[str]:
    """Return the flags that give a member its identity, its URLs and its initial cluster.

    Args:
        initial_cluster: The peer URL of each member by name, including this member.
        token: The initial cluster token, from which member IDs are derived.
        listen_peer_url: Where the member listens if ``peer_url`` is a relay. Empty: on ``peer_url``.
    """
    return [
        "--name", name, "--data-dir", str(data_dir),
        "--listen-client-urls", client_url, "--advertise-client-urls", client_url,
        "--listen-peer-urls", listen_peer_url or peer_url, "--initial-advertise-peer-urls", peer_url,
        "--initial-cluster", ",".join(f"{member}={url}" for member, url in initial_cluster.items()),
        "--initial-cluster-token", token,
    ]  # fmt: skip


def environment() -> dict[str, str]:
    """Return the environment without the variables that configure members or clients."""
    return {key: value for key, value in without_secret(os.environ).items() if not key.startswith("ETCD")}


def spawn(
    argv: Sequence[str],
    log_path: Path,
    env: Mapping[str, str],
    *,
    new_session: bool = False,
    process_group: int | None = None,
) -> subprocess.Popen[bytes]:
    """Start a process that appends its output to ``log_path``.

    It does not get Ctrl-C in a new session, or if it joins the existing group with the ID ``process_group``.
    """
    portable.require_unix()
    with open(log_path, "ab") as log:
        return subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=env,
            start_new_session=new_session,
            process_group=process_group,
        )


def wait_or_kill(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Block until a process has exited, and kill it if that takes longer than ``seconds``."""
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
