#!/usr/bin/env bash
# Software: aetcd 1.0.0 (Python), etcd 3.4.23
# Expected: A client configured with a username and password authenticates again when etcd no longer recognizes its
#   token, as etcd's own client and npm's etcd3 do.
# Observed: aetcd authenticates only once, when it connects. etcd expires a token that has been unused for 5 minutes
#   (--auth-token-ttl). After that, every call fails with "invalid auth token" for the lifetime of the client.
# Impact: Tests and busy periods are unaffected, but the first request after a long idle period fails.
# Workaround: On UnauthenticatedError, close the client, reconnect and retry. Alternatively, read any key once a minute.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check aetcd==1.0.0 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --auth-token-ttl 3 --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"
for args in "user add root:secret" "user grant-role root root" "auth enable"; do
  usr/bin/etcdctl --endpoints $url $args >>log 2>&1 || cannot_run "$args: $(tail -1 log)"
done

env/bin/python - "$port" <<'PYTHON'
import asyncio
import sys
import aetcd


async def read(client):
    try:
        return f"{await client.get(b'key')}"
    except aetcd.ClientError as error:
        return f"{type(error).__name__}: {error}"


async def main():
    async with aetcd.Client(port=int(sys.argv[1]), username="root", password="secret") as client:
        busy = []
        for _ in range(6):  # twice the token TTL
            busy.append(await read(client))
            await asyncio.sleep(1)
        await asyncio.sleep(7)
        idle = [await read(client) for _ in range(3)]
    print(f"aetcd 1.0.0, token TTL 3 s: one read per second: {set(busy)}; 3 reads after 7 s idle: {set(idle)}")
    if set(busy) != {"None"} or set(idle) != {"UnauthenticatedError: etcdserver: invalid auth token"}:
        sys.exit("behavior changed")
    print("reproduced: an idle client fails every call after its token expires")


asyncio.run(main())
PYTHON
