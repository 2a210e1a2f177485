#!/usr/bin/env bash
# Software: pottery 3.0.1 (Python), Redis 7.0.15
# Expected: RedisCounter behaves like collections.Counter, on which it is modeled: votes.update(["yes"]) and
#   votes.update(yes=1) add 1, and votes.subtract(["yes"]) subtracts 1.
# Observed: Each update doubles the count and adds 1. The old count is added twice: once per element and once for the
#   sum.
# Impact: 6 votes are counted as 63, and subtracting 1 from 5 gives 9. A test with a new counter, or with a repeated
#   element in one list, passes.
# Workaround: Pass a dictionary, votes.update({"yes": 1}), or a Counter, votes.update(Counter(names)). Both count
#   correctly.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || cannot_run "failed to install Redis 7.0.15 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pottery==3.0.1 redis==8.2.1 || cannot_run "failed to install pottery 3.0.1 from PyPI"
export LD_LIBRARY_PATH; LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu)
port=$((20000 + RANDOM % 10000))
usr/bin/redis-server --bind 127.0.0.1 --port $port --save '' >log 2>&1 &
server=$!
for _ in $(seq 300); do usr/bin/redis-cli -p $port ping >>log 2>&1 && break; sleep 0.1; done

cat >votes.py <<'PYTHON'
"""Count 6 votes passed as a list, a keyword and a dictionary, then subtract 1 vote from 5."""
import sys
from pottery import RedisCounter
from redis import Redis

client = Redis(port=int(sys.argv[1]))
for number, vote in enumerate([{"arg": ["yes"]}, {"yes": 1}, {"arg": {"yes": 1}}]):
    votes = RedisCounter(redis=client, key=f"votes {number}")
    for _ in range(6):
        votes.update(**vote)
    print(votes["yes"])
votes["yes"] = 5
votes.subtract(["yes"])
print(votes["yes"])
PYTHON
seen=$(timeout 60 env/bin/python votes.py $port 2>>log | paste -sd ' ') || cannot_run "$(tail -1 log)"
echo "pottery 3.0.1, 6 votes as a list, as a keyword, as a dictionary; then 5 - 1: $seen"
[ "$seen" = "63 63 6 9" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: 6 votes are counted as 63"
