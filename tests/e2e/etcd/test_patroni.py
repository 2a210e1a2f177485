"""Failover and recovery of Patroni, the PostgreSQL HA manager, over the JSON gateway and the v2 API.

Two Patroni nodes, each with a PostgreSQL server, keep their leader key, lease and watches in a three-member
cluster. PostgreSQL does not run as root, so under root the processes run in a user namespace with another
UID.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.non_root import AS_NON_ROOT
from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, environment, free_ports, wait_until
from tests.support.paths import TOOLS
from tests.support.plugins.software import missing_program

pytestmark = pytest.mark.needs("etcdctl", "psql")

PATRONI = TOOLS / "patroni" / "bin"
POSTGRESQL = sorted(Path("/usr/lib/postgresql").glob("*/bin"))


class PatroniNode:
    """One Patroni process with its PostgreSQL."""

    def __init__(self, name: str, directory: Path, cluster: Cluster, mode: str) -> None:
        self.name = name
        self._cluster, self._mode = cluster, mode
        self.api_port, self.sql_port = free_ports(2)
        self._log = directory / f"{name}.log"
        self._config = directory / f"{name}.json"
        password = {"password": "secret"}
        self._config.write_text(json.dumps({
            "scope": "demo", "name": name,
            "restapi": {"listen": f"{HOST}:{self.api_port}", "connect_address": f"{HOST}:{self.api_port}"},
            mode: {"hosts": cluster.endpoints.split(","), "protocol": "http"},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 8, "maximum_lag_on_failover": 1048576},
                "initdb": [{"encoding": "UTF8"}, {"auth": "trust"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": f"{HOST}:{self.sql_port}", "connect_address": f"{HOST}:{self.sql_port}",
                "data_dir": str(directory / f"{name}-data"), "bin_dir": str(POSTGRESQL[-1]),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", **password},
                    "replication": {"username": "replicator", **password},
                },
                "parameters": {"unix_socket_directories": str(directory), "fsync": "off"},
                "pg_hba": ["local all all trust", f"host all all {HOST}/32 trust",
                           f"host replication all {HOST}/32 trust"],
            },
        }))  # fmt: skip
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> str:
        return self._log.read_text()

    def start(self) -> None:
        with open(self._log, "ab") as log:
            self.process = subprocess.Popen(
                [*AS_NON_ROOT, str(PATRONI / "patroni"), str(self._config)], stdin=subprocess.DEVNULL,
                stdout=log, stderr=log, env=environment(), start_new_session=True,
            )  # fmt: skip

    def leader_key(self) -> str:
        """Read the leader key through the API that Patroni uses."""
        if self._mode == "etcd3":
            return self._cluster.etcdctl("get", "/service/demo/leader", "--print-value-only").strip()
        url = f"http://{self._cluster.leader().endpoint}/v2/keys/service/demo/leader"
        with urllib.request.urlopen(url, timeout=TIMEOUT) as response:
            return str(json.load(response)["node"]["value"])

    def kill(self) -> None:
        """Kill -9 the Patroni process and the PostgreSQL that it started."""
        if self.process is not None:
            for pid in (self.process.pid, *self._postmasters()):
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue
            self.process.wait(TIMEOUT)
            self.process = None

    def _postmasters(self) -> list[int]:
        pid_file = self._config.parent / f"{self.name}-data" / "postmaster.pid"
        return [int(pid_file.read_text().split("\n")[0])] if pid_file.exists() else []

    def state(self) -> dict[str, Any]:
        """Return the state from Patroni's REST API, or an empty dict if it does not respond."""
        try:
            with urllib.request.urlopen(f"http://{HOST}:{self.api_port}/patroni", timeout=3) as response:
                return dict(json.loads(response.read()))
        except urllib.error.HTTPError as error:
            with error:
                return dict(json.loads(error.read()))
        except (OSError, ValueError):
            return {}

    def is_primary(self) -> bool:
        state = self.state()
        return state.get("state") == "running" and state.get("role") in ("primary", "master")

    def is_replica(self) -> bool:
        state = self.state()
        return state.get("state") in ("running", "streaming") and state.get("role") in ("replica", "standby")

    def sql(self, text: str) -> str:
        psql = [str(POSTGRESQL[-1] / "psql"), "-h", HOST, "-p", str(self.sql_port), "-U", "postgres"]
        done = subprocess.run(
            [*psql, "-Atc", text, "postgres"],
            capture_output=True, text=True, timeout=TIMEOUT, env=environment(),
        )  # fmt: skip
        return done.stdout.strip() if done.returncode == 0 else f"error: {done.stderr}"


@pytest.fixture(params=["etcd3", "etcd"])
def nodes(
    request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[tuple[Cluster, PatroniNode, PatroniNode]]:
    """Yield a cluster and two nodes. Patroni calls the gateway ``etcd3`` and the v2 API ``etcd``."""
    if not POSTGRESQL or not (PATRONI / "patroni").exists():
        missing_program("PostgreSQL or Patroni is not installed; run `python -m tests.tools install`")
    with Cluster(tmp_path / "etcd", 3, flags=("--enable-v2",)) as cluster:
        alpha, beta = (PatroniNode(name, tmp_path, cluster, request.param) for name in ("alpha", "beta"))
        pair = alpha, beta
        try:
            yield cluster, *pair
        finally:
            for node in pair:
                node.kill()


@pytest.mark.costly
def test_patroni_elects_fails_over_and_recovers(nodes: tuple[Cluster, PatroniNode, PatroniNode]) -> None:
    cluster, alpha, beta = nodes
    alpha.start()
    wait_until("alpha is primary", alpha.is_primary)
    beta.start()
    wait_until("beta is a replica", beta.is_replica)
    assert not alpha.sql("create table t (n int); insert into t values (1)").startswith("error")
    wait_until("beta has the row", lambda: beta.sql("select n from t") == "1")
    timeline = "select timeline_id from pg_control_checkpoint()"
    before = alpha.sql(timeline)

    leader = cluster.leader()
    leader.stop(signal.SIGKILL)  # Patroni must fail over to the other two members
    cluster.wait_healthy([member for member in cluster.members if member is not leader])
    wait_until("alpha reports that it is primary", alpha.is_primary)
    assert alpha.sql(timeline) == before, "alpha must have stayed primary"
    leader.start()

    alpha.kill()
    wait_until("beta takes over after alpha's lease expires", beta.is_primary)
    assert beta.sql("insert into t values (2); select count(*) from t").splitlines()[-1] == "2"

    alpha.start()
    wait_until("alpha rejoins as a replica", alpha.is_replica)
    wait_until("alpha has both rows", lambda: alpha.sql("select count(*) from t") == "2")
    assert beta.leader_key() == "beta"
