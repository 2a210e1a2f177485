"""The leader's evaluation: run calls, timers and upgrades, and collect their writes for one log entry.

``evaluator`` orders the work of a ``batch``. ``call_runner``, ``timer_runner``, ``rewrite_runner``,
``job_runner`` and ``presence_runner`` each do one kind of it, and add their writes to ``entry``, which checks
them against the ``quota``. This module has the limits that they share.

An evaluation is a job for ``World.user_code``: its generators yield each ``Transaction`` and receive its
outcome. The job may run in another thread while the member goes on, so it touches only the evaluator and its
``Batch``. It is never interrupted: it is suspended while user code runs.

The writes of one ``Batch`` form one log entry. A *closed* batch takes no further call. A request has one
``Calls`` for each series of consecutive calls of one method.
"""

from __future__ import annotations

from typing import Final

#: An entry takes no further call once its writes and results have this size.
ENTRY_BYTES: Final = 256 << 10
#: An ordinary field above this size causes a warning, long before a call exceeds the limit on its writes.
LARGE_FIELD_BYTES: Final = 64 << 10
#: Entries that a leader replicates at the same time.
ENTRIES_IN_FLIGHT: Final = 4
#: Timers of one state machine per entry, so that they leave room for calls.
TIMERS_PER_ENTRY: Final = 256
