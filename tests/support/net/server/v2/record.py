"""Replay the requests of ``responses.jsonl`` against a real etcd and record its responses.

    python -m tests.support.net.server.v2.record [etcd]

Each line holds one request to a new single-member etcd with ``--enable-v2``, and its response. Indexes are
the same in every recording, because the script waits for expiries before the next request.
"""

from __future__ import annotations

import http.client
import json
import subprocess
import sys
import tempfile
import time
from typing import Any

from tests.support.paths import TESTS

RECORDING = TESTS / "net" / "server" / "v2" / "responses.jsonl"
RECORDED_HEADERS = (
    "content-type",
    "x-etcd-index",
    "allow",
    "location",
    "transfer-encoding",
    "x-content-type-options",
)
PORT = 2379


def send_request(requested: dict[str, Any]) -> dict[str, Any]:
    """Send one request on a new connection."""
    connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=10)
    try:
        connection.request(
            requested["method"], requested["path"], requested.get("body"), requested.get("headers", {})
        )
        response = connection.getresponse()
        headers = {
            name.lower(): value for name, value in response.getheaders() if name.lower() in RECORDED_HEADERS
        }
        return {"status": response.status, "headers": headers, "answer": response.read().decode()}
    finally:
        connection.close()


def main() -> None:
    requested = [json.loads(line)["request"] for line in RECORDING.read_text().splitlines()]
    program = sys.argv[1] if len(sys.argv) > 1 else "etcd"
    with tempfile.TemporaryDirectory() as directory:
        server = subprocess.Popen([program, "--enable-v2", "--data-dir", f"{directory}/data"])
        try:
            time.sleep(3)  # until etcd has published its name and the cluster version
            lines = []
            for one in requested:
                lines.append(json.dumps({"request": one, "response": send_request(one)}, ensure_ascii=False))
                if "ttl=0" in one.get("body", ""):
                    time.sleep(1.5)
        finally:
            server.terminate()
            server.wait()
    RECORDING.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
