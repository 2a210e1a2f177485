"""Change a stored value in the backend of a running member, so that its next scrub finds a wrong checksum."""

from __future__ import annotations

import mmap
import secrets
from pathlib import Path

from .console_page import encoded
from .processes import HOST, Cluster, Member, wait_until


def cluster_with_peers(directory: Path, *flags: str) -> Cluster:
    """Return three members that have ``--peers`` and scrub every second, not yet started."""
    cluster = Cluster(directory, 3)
    peers = ",".join(f"{member.name}={HOST}:{member.peer_port}" for member in cluster.members)
    for member in cluster.members:
        url = f"http://{member.endpoint}"
        member.arguments = [
            f"--name={member.name}", f"--data-dir={member.data_dir}", f"--peers={peers}",
            f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--corrupt-check-time=1s",
            *flags,
        ]  # fmt: skip
    return cluster


def damage(member: Member) -> None:
    """Write a value, wait until the member's backend has it, and change it there."""
    value = b"intact " + secrets.token_hex().encode()
    wait_until(
        "a write", lambda: member.http("/v3/kv/put", {"key": encoded(value[7:]), "value": encoded(value)})
    )
    path = member.data_dir / "member" / "backend"
    wait_until("the backend has the value", lambda: value in path.read_bytes())

    # A commit may copy the row to a new page meanwhile, so repeat until no intact copy is left.
    def overwrite() -> bool:
        with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as data:
            while (offset := data.find(value)) >= 0:
                data[offset : offset + 6] = b"broken"
        return "found damage" in member.log[log_length:]

    log_length = len(member.log)
    wait_until(f"{member.name} finds the damage", overwrite)


def damage_and_repair(cluster: Cluster, member: Member) -> None:
    """Damage a member, and start it again after its removal, as a service manager would."""
    damage(member)
    wait_until(f"{member.name} exits", lambda: not member.running())
    member.start()
    wait_until(f"{member.name} is a voter again", lambda: member.log.count("ready to serve") >= 2)
    cluster.wait_healthy()
