#!/usr/bin/env bash
# Software: dulwich 1.2.22, pack_refs on a repository on disk
# Expected: Packing changes only how references are stored. Git writes packed-refs first, and then removes each loose
#   reference under its lock, if its value is still the packed one.
# Observed: dulwich removes the loose references before it writes packed-refs, without their locks and without comparing
#   their values. (1) If the process ends in between, the branches are gone. (2) An update that another writer makes
#   after pack_refs has read the branch is undone, although set_if_equals returned True.
# Impact: Commits become unreachable, so a later garbage collection can delete them.
# Workaround: Use `git pack-refs`.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check dulwich==1.2.22 || exit 2

cat >pack.py <<'PYTHON'
"""Pack the references of a new repository. The argument says what happens meanwhile."""
import os, sys
from dulwich.repo import Repo

case, branch = sys.argv[1], b"refs/heads/work"
repo = Repo.init(case, mkdir=True)
author = b"A <a@example.com>"
first = repo.get_worktree().commit(b"first", committer=author, ref=branch)
second = repo.get_worktree().commit(b"second", committer=author, ref=branch)
repo.refs[branch] = first

def interfere(event, args):
    if event == "open" and str(args[0]).endswith("packed-refs.lock'") and case == "updated":
        assert Repo(case).refs.set_if_equals(branch, first, second)
        print("update acknowledged,", end=" ")
    if event == "os.rename" and args[0].endswith(b"packed-refs.lock") and case == "interrupted":
        os._exit(0)

sys.addaudithook(interfere)
repo.refs.pack_refs(all=True)
PYTHON
cat >show.py <<'PYTHON'
import sys
from dulwich.repo import Repo

repo, branch = Repo(sys.argv[1]), b"refs/heads/work"
print(repo[branch].message.decode() if branch in repo.refs else "missing")
PYTHON
branch() { env/bin/python pack.py "$1" && env/bin/python show.py "$1"; }
alone=$(branch alone)
interrupted=$(branch interrupted)
updated=$(branch updated)
echo "dulwich 1.2.22, the branch after pack_refs: $alone; if interrupted: $interrupted; if moved to 'second' meanwhile: $updated"
[ "$alone/$interrupted/$updated" = "first/missing/update acknowledged, first" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: pack_refs lost a branch, and undid an acknowledged update"
