#!/usr/bin/env bash
# Software: PySyncObj 0.3.17, FileJournal
# Expected: If a process ends while it creates its journal, the next start begins with an empty log.
# Observed: The header is written only if the file does not exist. The next start maps the empty file, which raises
#   "ValueError: cannot mmap an empty file".
# Impact: A node that is killed during its first start cannot restart. No data is lost.
# Workaround: Delete a journal of length 0 before the start.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pysyncobj==0.3.17 || exit 2

env/bin/python - <<'PYTHON'
"""Create a journal, and exit as soon as its file exists."""
import os, sys
from pysyncobj.journal import FileJournal

sys.setprofile(lambda *_: os.path.exists("journal") and os._exit(0))
FileJournal("journal")
PYTHON
seen=$(env/bin/python -c 'from pysyncobj.journal import FileJournal; FileJournal("journal")' 2>&1 | tail -1) || true
echo "PySyncObj 0.3.17, the next start: $seen"
[ "$seen" = "ValueError: cannot mmap an empty file" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a journal whose creation was interrupted cannot be opened"
