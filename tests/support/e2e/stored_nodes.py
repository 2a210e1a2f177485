"""The samples of nodes with ``peers``, which ``stored_data`` saves.

| Sample     | Contents                                                                                    |
|------------|---------------------------------------------------------------------------------------------|
| `waiting`  | n2 of a new cluster, while n1 is missing                                                    |
| `excluded` | n2 of another cluster, which has removed it                                                 |
| `survivor` | n1 of that cluster after a recovery, with every side file, an alarm, and a user of v2       |
| `trace`    | The steps of these two, up to the removal                                                   |
| `repaired` | n1 of three nodes, after the repair of n3                                                   |
"""

from __future__ import annotations

import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

import tercet
from tercet.core.data_format import DATA_FORMAT
from tercet.jepsen_like.real.port_reservation import hold_port

from .processes import HOST, TIMEOUT, Cluster, Member, wait_until
from .samples import Samples, archive_of

#: A node's data is valid only at its address. These ports are below those that the kernel assigns.
PEER_PORTS = {"n1": 23871, "n2": 23872, "n3": 23873}
_LOCK_PORT = 23870
FLAGS = ("--enable-v2", "--read-only-lease", "--auto-compaction-retention", "1000h", "--bcrypt-cost", "4")
KEYS = {f"key{number:02}": "value" for number in range(1, 40)}


def _try_lock() -> socket.socket | None:
    with suppress(OSError):
        return hold_port(_LOCK_PORT)
    return None


@contextmanager
def sample_nodes(directory: Path, count: int = 2) -> Iterator[Cluster]:
    """Yield nodes at the addresses of the samples, not yet started. Concurrent tests take turns."""
    cluster = Cluster(directory, count)
    peers = ",".join(f"{member.name}={HOST}:{PEER_PORTS[member.name]}" for member in cluster.members)
    with ExitStack() as stack:
        stack.enter_context(wait_until(f"port {_LOCK_PORT} is free", _try_lock))
        for member in cluster.members:
            member.peer_port = PEER_PORTS[member.name]
            socket.create_server((HOST, member.peer_port)).close()  # fails if another program listens there
            member.arguments = [
                "--name", member.name, "--data-dir", str(member.data_dir), "--peers", peers,
                "--listen-client-urls", f"http://{member.endpoint}", *FLAGS,
            ]  # fmt: skip
        stack.callback(cluster.kill_all)
        yield cluster


def start_waiting(member: Member) -> None:
    """Start a node, and return once it says that it waits for its peers."""

    def is_waiting() -> bool:
        assert member.running(), member.log
        try:
            urllib.request.urlopen(f"http://{member.endpoint}/readyz", timeout=TIMEOUT).close()
        except urllib.error.HTTPError as error:
            with error:
                return b"found no cluster to join" in error.read()
        except OSError:
            pass
        return False

    member.start()
    wait_until(lambda: f"{member.name} waits:\n{member.log}", is_waiting)


def _save_waiting(samples: Samples, directory: Path) -> None:
    with sample_nodes(directory) as cluster:
        member = cluster.members[1]
        member.program = [samples.program("tercet")]
        start_waiting(member)
        member.stop()
    samples.add("waiting-data", DATA_FORMAT, "tar", archive_of(member.data_dir))  # it has no file "format"


def _fill(samples: Samples, member: Member) -> None:
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        # One request puts these records in one chunk, which the compaction then leaves in place.
        puts = [{"request_put": {"key": key.encode(), "value": b"value"}} for key in ("key00", *KEYS)]
        assert member.http("/v3/kv/txn", {"success": msgspec.to_builtins(puts)})
        db.delete("key00")
        revision = int(member.status()["header"]["revision"])
        samples.ctl(member, "compaction", "--physical", revision)
        db.put("last", "value")
    user = b'{"user": "ann", "password": "secret"}'
    url = f"http://{member.endpoint}/v2/auth/users/ann"
    urllib.request.urlopen(urllib.request.Request(url, user, method="PUT"), timeout=TIMEOUT).close()
    wait_until("the revisions are sampled", (member.data_dir / "member/revision-samples").exists)
    alarm = {"action": "ACTIVATE", "memberID": member.status()["header"]["member_id"], "alarm": "NOSPACE"}
    assert member.http("/v3/maintenance/alarm", alarm)


def _save_cluster(samples: Samples, directory: Path) -> None:
    traces = directory / "traces"
    traces.mkdir(parents=True)
    with sample_nodes(directory) as cluster:
        survivor, removed = cluster.members
        for member in cluster.members:
            trace = f"--trace={traces / member.name}.trace"
            member.program = [samples.program("tercet"), trace, "--strict-reconfig-check=false"]
        with cluster:
            samples.ctl(removed, "put", "color", "red")
            samples.ctl(survivor, "member", "remove", f"{int(removed.status()['header']['member_id']):x}")
            wait_until("the removed member exits", lambda: not removed.running())
            assert survivor.stop() == 0
        subprocess.run([samples.program("tercetutl"), "recover", survivor.data_dir], check=True)
        survivor.program = [samples.program("tercet")]
        survivor.start()
        cluster.wait_healthy([survivor])
        _fill(samples, survivor)
        samples.ctl(survivor, "snapshot", "save", directory / "backup")
        assert survivor.stop() == 0
    samples.add_data(removed.data_dir, "excluded-data")
    samples.add_data(survivor.data_dir, "survivor-data")
    samples.add_backup(directory / "backup", "survivor-backup")
    program = "from tercet.core.trace import FORMAT_VERSION; print(FORMAT_VERSION)"
    version = int(subprocess.check_output([samples.python, "-P", "-c", program]))
    samples.add("trace", version, "tar", archive_of(traces))


def _save_repaired(samples: Samples, directory: Path) -> None:
    value = b"the value that is damaged"
    with sample_nodes(directory, 3) as cluster:
        first, _, damaged = cluster.members
        for member in cluster.members:
            member.program = [samples.program("tercet")]
        with cluster:
            samples.ctl(damaged, "put", "key", value.decode())
            assert damaged.stop() == 0
            backend = damaged.data_dir / "member/backend"
            backend.write_bytes(backend.read_bytes().replace(value, value.upper()))
            damaged.start()
            wait_until(lambda: damaged.log, (damaged.data_dir / "member.damaged").exists)
            cluster.wait_healthy()
            assert first.stop() == 0
    samples.add_data(first.data_dir, "repaired-data")


def save(samples: Samples, directory: Path) -> None:
    _save_waiting(samples, directory / "waiting")
    _save_cluster(samples, directory / "cluster")
    _save_repaired(samples, directory / "repaired")
