#!/usr/bin/env bash
# Software: hdrhistogram 0.10.8 (Python)
# Expected: output_percentile_distribution(file, ratio) divides every printed value by the ratio, for example to show
#   microseconds as milliseconds. The Java library, which defines the format, does so.
# Observed: The values, the mean and the maximum are divided, but the standard deviation is not.
# Impact: A plot or script that reads the footer of the .hgrm file gets a correct mean and a standard deviation that is
#   1,000 times too large.
# Workaround: Print the footer yourself, or divide get_stddev() before comparing.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check hdrhistogram==0.10.8 || exit 2

"$workdir/env/bin/python" - <<'PYTHON'
import io, re, sys
from hdrh.histogram import HdrHistogram

histogram = HdrHistogram(1, 60_000_000, 3)
for microseconds in (1000, 3000):  # mean 2 ms, deviation 1 ms
    histogram.record_value(microseconds)
written = io.BytesIO()
histogram.output_percentile_distribution(written, 1000.0)
mean, deviation = map(float, re.search(rb"Mean += +([\d.]+), StdDeviation += +([\d.]+)", written.getvalue()).groups())
print(f"hdrhistogram 0.10.8: 1 ms and 3 ms in milliseconds: mean {mean}, deviation {deviation}")
if not (1.9 < mean < 2.1 and 900 < deviation < 1100):
    sys.exit("behavior changed")
print("reproduced: the standard deviation is not divided by the ratio")
PYTHON
