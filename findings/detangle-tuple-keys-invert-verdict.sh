#!/usr/bin/env bash
# Software: detangle 0.1.0 (simulation testing for asyncio programs)
# Expected: The key-value linearizability checker accepts the history of a dictionary and rejects that of a store that
#   drops all writes.
# Observed: With tuple keys such as ("user", 7), the verdicts are reversed. The checker interprets a tuple as the (key,
#   value) arguments of `put`, so the same key is "user" in reads and ("user", 7) in writes. String keys work correctly.
# Impact: Reads are checked against a key that is never written: "not found" always passes, and the correct value always
#   fails.
# Workaround: Record keys as strings: history.call(name, "get", repr(key), ...), and likewise for put.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check detangle==0.1.0 || cannot_run "failed to install packages from PyPI"
cat >stores.py <<'PYTHON'
import detangle


class Dictionary(dict):
    async def put(self, key, value):
        self[key] = value

    async def read(self, key):
        return self.get(key)


class LossyStore(Dictionary):
    async def put(self, key, value):
        pass


async def check_store(store, key):
    history = detangle.History()
    await history.call("client", "put", (key, "Ada"), store.put(key, "Ada"))
    await history.call("client", "get", key, store.read(key))
    return "good" if history.check(detangle.lin.KV()).ok else "bad"


for key in ("user 7", ("user", 7)):
    print(*(detangle.run(check_store(store(), key)) for store in (Dictionary, LossyStore)), end="; ")
PYTHON
seen=$(env/bin/python stores.py) || true
echo "detangle 0.1.0, verdicts for a dictionary and a store that drops writes, with key \"user 7\"; with key (\"user\", 7): $seen"
[ "$seen" = "good bad; bad good; " ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the store that drops writes is reported as linearizable"
