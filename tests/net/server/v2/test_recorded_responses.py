"""A simulated member must return the v2 responses recorded from real etcd (``record.py``)."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import h11

from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from .record import RECORDED_HEADERS

RECORDING = [json.loads(line) for line in (Path(__file__).parent / "answers.jsonl").read_text().splitlines()]
DATE = re.compile(r'"expiration":"[^"]+Z"')


async def send_request(world: World, request: dict[str, Any]) -> dict[str, Any]:
    """Send one request on a new connection; return the response in the format of ``record.py``."""
    connection, http = await world.net.connect("n1", 2379), h11.Connection(h11.CLIENT)
    body = request.get("body", "").encode()
    headers = [*request.get("headers", {}).items(), ("Host", "n1"), ("Content-Length", str(len(body)))]
    data = http.send(h11.Request(method=request["method"], target=request["path"], headers=headers)) or b""
    await connection.send_all(data + body)
    http.send(h11.Data(data=body))
    http.send(h11.EndOfMessage())
    response: dict[str, Any] = {"answer": b""}
    while not isinstance(event := http.next_event(), h11.EndOfMessage):
        if event is h11.NEED_DATA:
            http.receive_data(await connection.receive(65_536))
        elif isinstance(event, h11.Response):
            found = {name.decode(): value.decode() for name, value in event.headers}
            response |= {
                "status": event.status_code,
                "headers": {k: v for k, v in found.items() if k in RECORDED_HEADERS},
            }
        else:
            response["answer"] += bytes(event.data)
    connection.close()
    return response | {"answer": response["answer"].decode()}


def comparable(response: dict[str, Any], path: str) -> dict[str, Any]:
    """Normalize a response: mask dates and sort listings whose order is unspecified."""
    body = DATE.sub('"expiration":"DATE"', response["answer"])
    if '"nodes"' in body and "sorted" not in path:
        found = json.loads(body)
        found["node"]["nodes"].sort(key=lambda node: node["key"])
        body = json.dumps(found)
    return response | {"answer": body}


def test_responses_match_etcd_recording() -> None:
    sim = SimWorld(1, ())
    cluster = Cluster(sim, 1, options={"enable_v2": True, "bcrypt_cost": 4})
    different = []

    async def main() -> None:
        cluster.start()
        while cluster.leader() is None or not cluster.nodes["n1"].machine.cluster_version:
            await sim.sleep(0.1)
        await sim.sleep(1)  # until the member has published its name
        for number, line in enumerate(RECORDING, 1):
            request = line["asked"]
            response = comparable(await send_request(sim.world_for("client"), request), request["path"])
            if response != comparable(line["told"], request["path"]):
                different.append((number, request, line["told"], response))
            if "ttl=0" in request.get("body", ""):
                await sim.sleep(1.5)

    sim.run(main)
    assert different == []
