#!/usr/bin/env bash
# Software: distlockd 1.0.3
# Expected: "Auto-timeout of stale locks (prevents deadlocks)": the server releases a lock that is older than
#   STALE_LOCK_TIMEOUT. The README gives 10 s, and the code 3600 s. This script sets 1 s.
# Observed: The lock is never released. The cleanup task looks for stale locks once, when the server starts, and then
#   enters an inner loop that only sleeps. Closing the connection does not release a lock either.
# Impact: After a client has died with a lock, no other client can acquire that lock until the server restarts.
# Workaround: Give each worker a fixed client_id, so that it can release the lock after its restart.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check distlockd==1.0.3 || exit 2

cat >check.py <<'PYTHON'
import asyncio
import logging
import socket
import subprocess
import sys
import threading
import time
from distlockd import client, exceptions, server

logging.disable(logging.CRITICAL)
server.STALE_LOCK_TIMEOUT = 1
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
threading.Thread(target=lambda: asyncio.run(server.main("127.0.0.1", port)), daemon=True).start()
time.sleep(1)
holder = f"from distlockd.client import Client; Client('127.0.0.1', {port}).acquire('job', timeout=10)"
subprocess.run([sys.executable, "-c", holder], check=True)
try:
    client.Client("127.0.0.1", port).acquire("job", timeout=30)
    print("acquired")
except exceptions.LockAcquisitionTimeout:
    print("still held")
PYTHON
result=$(env/bin/python check.py) || exit 2
echo "distlockd 1.0.3, a lock with a timeout of 1 s, 30 s after its holder has exited: $result"
[ "$result" = "still held" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the lock of a dead client did not expire"
