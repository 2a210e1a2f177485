#!/usr/bin/env bash
# Software: hdrhistogram 0.10.8 (Python)
# Expected: HistogramLogWriter and HistogramLogReader use the Java library's log format. An interval that is read and
#   written again, to split or merge logs, is unchanged.
# Observed: The interval loses its tag. After output_base_time(), timestamps are still written unchanged, although the
#   Java and Python readers add the base time to each. The maximum column is truncated to whole units: 9.99 ms becomes
#   9, and anything below 1 ms becomes 0.
# Impact: The next reader merges series that the tags separated, such as read and write latencies, and 2023 becomes
#   2077.
# Workaround: Split and merge logs as text, line by line. Alternatively, write the "Tag=..." prefix yourself and omit
#   the base time.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check hdrhistogram==0.10.8 || exit 2

cd "$workdir"
env/bin/python - <<'PYTHON'
import datetime
import sys
from hdrh.histogram import HdrHistogram
from hdrh.log import HistogramLogReader, HistogramLogWriter

LIMITS = 1, 60_000_000, 3  # microseconds
START = 1_700_000_000  # in November 2023


def read_first_interval(name):
    """Return the first interval of a log and its (tag, year, maximum), as parsed by the library's reader."""
    interval = HistogramLogReader(name, HdrHistogram(*LIMITS)).get_next_interval_histogram()
    year = datetime.datetime.fromtimestamp(interval.get_start_time_stamp() / 1000, datetime.timezone.utc).year
    return interval, (interval.get_tag(), year, interval.get_max_value())


latencies = HdrHistogram(*LIMITS)
latencies.record_value(9_990)
with open("first", "w") as log:  # as Java writes it
    log.write(f"#[StartTime: {START}.000 (seconds since epoch), Tue Nov 14 22:13:20 UTC 2023]\n")
    log.write(f"Tag=reads,0.000,1.000,9.990,{latencies.encode().decode()}\n")
interval, first = read_first_interval("first")

with open("second", "w") as log:
    writer = HistogramLogWriter(log)
    writer.output_base_time(START * 1000)
    writer.output_interval_histogram(interval, max_value_unit_ratio=1000)
second = read_first_interval("second")[1]
column = open("second").read().splitlines()[-1].split(",")[2]
print(f"hdrhistogram 0.10.8, (tag, year, maximum): original log {first}, rewritten log {second}; "
      f"maximum column in milliseconds: {column}")
if (first[:2], second[:2], float(column)) != (("reads", 2023), (None, 2077), 9):
    sys.exit("behavior changed")
print("reproduced: the tag is lost, and the timestamp is off by 54 years")
PYTHON
