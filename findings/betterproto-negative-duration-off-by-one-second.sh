#!/usr/bin/env bash
# Software: betterproto 1.2.5, aristaproto 0.1.6 (derived from betterproto), protobuf 7.37.1
# Expected: A timedelta field survives a binary round trip, as it survives a JSON round trip.
# Observed: A negative timedelta with a fractional part arrives 1 s too large: -1.5 s becomes -0.5 s. The encoder rounds
#   the whole seconds up but measures the fraction from the second below, and every decoder, including Google's, adds
#   the two. Whole seconds and all positive values are correct.
# Impact: A clock that is 0.5 s behind is reported as 0.5 s ahead.
# Workaround: Send offsets as an integer number of microseconds, or read them through to_json().
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env &&
  env/bin/pip install -q --disable-pip-version-check betterproto==1.2.5 aristaproto==0.1.6 protobuf==7.37.1 || cannot_run "failed to install packages from PyPI"
cat >offsets.py <<'PYTHON'
from dataclasses import dataclass
from datetime import timedelta

import aristaproto
import betterproto
from google.protobuf.duration_pb2 import Duration


@dataclass
class Clock(betterproto.Message):
    offset: timedelta = betterproto.message_field(1)


@dataclass
class NewClock(aristaproto.Message):
    offset: timedelta = aristaproto.message_field(1)


for seconds in (1.5, -2, -0.5, -1.5):
    offset = timedelta(seconds=seconds)
    sent = bytes(Clock(offset=offset))
    duration = sent[2:]  # skip the field number and the length
    received = [
        Clock().parse(sent).offset,
        NewClock().parse(bytes(NewClock(offset=offset))).offset,
        Duration.FromString(duration).ToTimedelta(),
        Clock().from_json(Clock(offset=offset).to_json()).offset,
    ]
    print(f"{seconds}:", *(each.total_seconds() for each in received))
PYTHON
seen=$(env/bin/python offsets.py) || true
echo "seconds sent: seconds decoded by betterproto 1.2.5, aristaproto 0.1.6, Google's protobuf, and betterproto via JSON"
echo "$seen"
[ "$seen" = "1.5: 1.5 1.5 1.5 1.5
-2: -2.0 -2.0 -2.0 -2.0
-0.5: 0.5 0.5 0.5 -0.5
-1.5: -0.5 -0.5 -0.5 -1.5" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: -0.5 s is decoded as +0.5 s"
