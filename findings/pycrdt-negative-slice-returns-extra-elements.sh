#!/usr/bin/env bash
# Software: pycrdt 0.14.13 (Python)
# Expected: A shared Array, "a type similar to a list", is indexed like a list: array[-1] is the last element,
#   array[-2:] the last two, and array[::-1] the reverse.
# Observed: array[-1] is correct, but array[-2:] returns the last two elements followed by the whole array: 7 elements
#   out of 5. array[::-1] is empty. A slice iterates from its start to its stop without normalizing them, and each
#   resulting index is valid on its own.
# Impact: A list of the newest messages also shows the oldest, and no error is raised.
# Workaround: Convert to a list first: list(array)[-2:].
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pycrdt==0.14.13 || exit 2

cat >slices.py <<'PYTHON'
"""Print the last element, the last two elements and the reverse of a 5-element array."""
from pycrdt import Array, Doc

letters = Doc().get("letters", type=Array)
letters.extend(list("abcde"))
print(letters[-1], *map("".join, (letters[-2:], letters[::-1], list(letters)[-2:])), sep=",")
PYTHON
seen=$(env/bin/python slices.py 2>log) || { echo "cannot run: $(tail -1 log)" >&2; exit 2; }
echo "pycrdt 0.14.13, array abcde (array[-1], array[-2:], array[::-1], list(array)[-2:]): $seen"
[ "$seen" = "e,deabcde,,de" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: array[-2:] returns 7 elements from an array of 5"
