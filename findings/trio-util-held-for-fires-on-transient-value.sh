#!/usr/bin/env bash
# Software: trio-util 0.8.0, Trio 0.35.0
# Expected: A loop over state.eventual_values("down", held_for=60) runs its body only after the state has been "down"
#   for 60 s without interruption: "the predicate must match for that duration".
# Observed: The change to "down" wakes the loop. If the state is "up" again before the loop is scheduled, the loop waits
#   for a transition that it has already missed and concludes that the value held. wait_value("down", held_for=60) on
#   the same object checks the current value first and is correct. With a pause between the two changes, as in most
#   tests, both are correct.
# Impact: A connection that drops and recovers immediately raises an alarm 60 s later, although the state was "up" the
#   whole time.
# Workaround: In a loop, await state.wait_value("down", held_for=60), do the work, then await state.wait_value(lambda
#   value: value != "down").
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check trio-util==0.8.0 trio==0.35.0 || cannot_run "failed to install packages from PyPI"
cat >alarm.py <<'PYTHON'
import trio
from trio.testing import MockClock, wait_all_tasks_blocked
from trio_util import AsyncValue


async def alarms(pause):
    """Set the state to "down" for `pause` seconds and return the functions that report it as down for 60 s."""
    state, raised = AsyncValue("up"), []

    async def iterate():
        async for value in state.eventual_values("down", held_for=60):
            raised.append(f"eventual_values (while {state.value})")

    async def wait():
        await state.wait_value("down", held_for=60)
        raised.append("wait_value")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(iterate)
        nursery.start_soon(wait)
        await wait_all_tasks_blocked()
        state.value = "down"
        if pause:
            await trio.sleep(pause)
        state.value = "up"
        await trio.sleep(3600)
        nursery.cancel_scope.cancel()
    return ", ".join(raised) or "none"


for pause in (30, 0):
    print(f"down for {pause} seconds:", trio.run(alarms, pause, clock=MockClock(autojump_threshold=0)), end=";\n" if pause else "\n")
PYTHON
seen=$(env/bin/python alarm.py) || true
echo "trio-util 0.8.0, functions that report the state as down for 60 s:" $seen
[ "$(echo $seen)" = "down for 30 seconds: none; down for 0 seconds: eventual_values (while up)" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a transient value is reported as held for 60 s"
