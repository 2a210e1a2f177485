"""Names, directories and ports of the members of a local cluster.

The first start computes the layout. Later starts read the membership from the members' data, because members
may have been added, removed or replaced, and waiting for a removed member would block forever.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from tercet.core.backend_schema import load_members
from tercet.core.data_paths import DataPaths
from tercet.core.errors import Corruption
from tercet.core.members import Members, MemberView
from tercet.net.common.address import read_url
from tercet.net.real.disk import RealDisk
from tercet.net.world import Disk

HOST: Final = "127.0.0.1"
TOKEN: Final = "tercet-cluster"


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """The name, data directory and URLs of one member."""

    name: str
    data_dir: Path
    client_url: str
    peer_url: str

    @property
    def ports(self) -> tuple[int, int]:
        """The client port and the peer port."""
        return read_url(self.client_url).port, read_url(self.peer_url).port

    @property
    def client_port(self) -> int:
        return read_url(self.client_url).port

    @property
    def has_data(self) -> bool:
        """Whether the member has a WAL on disk."""
        return any(Path(DataPaths(str(self.data_dir)).wal).glob("*.wal"))


def lay_out(
    data_dir: Path, *, size: int = 3, first_client_port: int = 2379, step: int = 10_000
) -> list[ClusterLayout]:
    """Compute the layout of a new cluster.

    Args:
        data_dir: Holds one directory per member.
        size: Number of members.
        first_client_port: Client port of the first member. 2379 gives the customary ports 2379, 22379 and
            32379. Each peer port is one higher.
        step: Port offset between members, from the second member on.
    """
    ports = [first_client_port] + [first_client_port + step * number for number in range(2, size + 1)]
    return [
        ClusterLayout(
            f"n{number}", data_dir / f"n{number}", f"http://{HOST}:{port}", f"http://{HOST}:{port + 1}"
        )
        for number, port in enumerate(ports, 1)
    ]


def command_line(plan: ClusterLayout, plans: Iterable[ClusterLayout]) -> list[str]:
    """Return a member's flags. ``plans`` are those of all members, including this one."""
    peers = ",".join(f"{peer.name}={read_url(peer.peer_url).authority}" for peer in plans)
    return [
        "--name", plan.name, "--data-dir", str(plan.data_dir), "--peers", peers,
        "--listen-client-urls", plan.client_url, "--initial-cluster-token", TOKEN,
        "--enable-ui", "--enable-v2",
    ]  # fmt: skip


def browser_flags(
    plans: Iterable[ClusterLayout], origins: Collection[str], hosts: Iterable[str]
) -> list[str]:
    """Return member flags that reject web pages, except the members' own and those of ``origins``.

    ``hosts`` are accepted in a Host header in addition to the loopback names. "*" allows all in both.
    """
    member_origins = [f"http://{host}:{plan.client_port}" for plan in plans for host in (HOST, "localhost")]
    flags = ["--reject-cross-origin=false"] if "*" in origins else ["--reject-cross-origin"]
    flags += ["--cors", ",".join([*member_origins, *origins])]
    flags += ["--host-whitelist", ",".join([HOST, "localhost", "::1", *hosts])]
    return flags


def plan_of(data_dir: Path, member: MemberView) -> ClusterLayout:
    """Return the layout of an existing member."""
    peer_url = member.peer_urls[0]
    peer = read_url(peer_url)
    client_url = member.client_urls[0] if member.client_urls else f"http://{peer.host}:{peer.port - 1}"
    return ClusterLayout(member.name, data_dir / member.name, client_url, peer_url)


class _StoredState(NamedTuple):
    applied_index: int
    members: Members


def read_members(data_dir: Path) -> Members | None:
    """Return the membership from the most recent backend in ``data_dir``, or None if there is none.

    Unreadable backends are skipped; their members report the error at startup. Raises ``BlockingIOError`` if
    a member is running.
    """
    disk = RealDisk()
    states: list[_StoredState] = []
    for paths in (DataPaths(str(child)) for child in sorted(data_dir.glob("*"))):
        if not os.path.exists(paths.backend):
            continue
        lock = disk.lock(paths.wal_lock)
        try:
            states.append(_read_state(disk, paths.backend))
        except (OSError, Corruption):
            continue
        finally:
            lock.release()
    if not states:
        return None
    members = max(states, key=lambda state: state.applied_index).members
    return members if len(members) else None


def _read_state(disk: Disk, path: str) -> _StoredState:
    """Return a backend's last applied index and its membership."""
    backend = disk.open_backend(path)
    try:
        meta, members = load_members(backend)
        return _StoredState(0 if meta is None else meta.index, members)
    finally:
        backend.close()
