"""A simulated member must return the v2 responses recorded from real etcd (``record.py``)."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tercet.net.connections.http_client import HttpExchange
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.server.v2.record import RECORDED_HEADERS
from tests.support.simulated_cluster import in_cluster

RECORDING = [
    json.loads(line) for line in (Path(__file__).parent / "responses.jsonl").read_text().splitlines()
]
DATE = re.compile(r'"expiration":"[^"]+Z"')


async def send_request(world: World, request: dict[str, Any]) -> dict[str, Any]:
    """Send one request on a new connection; return the response in the format of ``record.py``."""
    connection = await world.net.connect("n1", 2379)
    body = request.get("body", "").encode()
    headers = [*request.get("headers", {}).items(), ("Host", "n1"), ("Content-Length", str(len(body)))]
    exchange = HttpExchange(connection, request["method"], request["path"], headers, [body])
    await exchange.send()
    response = await exchange.receive_response()
    connection.close()
    found = {name.decode(): value.decode() for name, value in response.headers.items()}
    return {
        "status": response.status,
        "headers": {name: value for name, value in found.items() if name in RECORDED_HEADERS},
        "answer": response.body.decode(),
    }


def comparable(response: dict[str, Any], path: str) -> dict[str, Any]:
    """Normalize a response: mask dates and sort listings whose order is unspecified."""
    body = DATE.sub('"expiration":"DATE"', response["answer"])
    if '"nodes"' in body and "sorted" not in path:
        found = json.loads(body)
        found["node"]["nodes"].sort(key=lambda node: node["key"])
        body = json.dumps(found)
    return response | {"answer": body}


@pytest.mark.costly
def test_responses_match_etcd_recording() -> None:
    different = []

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        while not cluster.replicas["n1"].machine.cluster_version:
            await sim.sleep(0.1)
        await sim.sleep(1)  # until the member has published its name
        for number, line in enumerate(RECORDING, 1):
            request = line["request"]
            response = comparable(await send_request(sim.world_for("client"), request), request["path"])
            if response != comparable(line["response"], request["path"]):
                different.append((number, request, line["response"], response))
            if "ttl=0" in request.get("body", ""):
                await sim.sleep(1.5)

    in_cluster(main, members=1, enable_v2=True)
    assert different == []
