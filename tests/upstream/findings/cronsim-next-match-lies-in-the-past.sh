#!/usr/bin/env bash
# Software: cronsim 2.9 (Python)
# Expected: The first match of `CronSim(expression, start)` is later than `start`.
# Observed: When daylight saving time ends, a zone repeats an hour. If the start lies in its second pass, and the expression
#   has a fixed hour and minute, the first match can be that of the first pass, which is up to an hour before the start.
# Impact: A scheduler that computes its next time in that hour, as after a restart, runs a nightly job a second time. If it
#   computes the next time from the clock after each run, it repeats the job until that local time has passed again.
# Workaround: Skip the matches whose `timestamp()` is not greater than that of the start. Comparing the datetimes does not
#   work, because Python ignores `fold` within one zone.
set -euo pipefail
workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check cronsim==2.9 tzdata || exit 2

result=$("$workdir/env/bin/python" - <<'PYTHON'
from datetime import datetime, timezone
from zoneinfo import ZoneInfo
from cronsim import CronSim

start = datetime(2027, 10, 31, 1, 10, tzinfo=timezone.utc).astimezone(ZoneInfo("Europe/Berlin"))
match = next(CronSim("30 2 * * *", start))
print(start.isoformat(), match.isoformat(), int(match.timestamp() - start.timestamp()))
PYTHON
)
echo "cronsim 2.9, the start, the next match of '30 2 * * *', and the seconds between them: $result"
[ "$result" = "2027-10-31T02:10:00+01:00 2027-10-31T02:30:00+02:00 -2400" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the next match lies 40 minutes before the start"
