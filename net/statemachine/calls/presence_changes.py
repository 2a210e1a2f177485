"""Store the change of a key in a presence table, on a leader or in a unit test. This runs no user code."""

from __future__ import annotations

from ...values.codec import to_json
from ..classes.definition import Definition
from ..rows.layout import PendingRows, Timer
from ..rows.timers import TimerQueue


def store_change(
    rows: PendingRows, definition: Definition, field: str, key: str, token: int | None, now: float
) -> int:
    """Write the token of a key, and make ``on_change`` due. Return about how many bytes that writes.

    Args:
        token: None: the key is not served.
        now: A value of ``Time.elapsed``.

    Raises:
        TypeError, ValueError: A table cannot have this key. Nothing was written.
    """
    table = definition.tables[field]
    row_key = table.key.encode_for_insert(key)
    rows.write(table.group, row_key, None if token is None else table.value.encode(token))
    command = definition.presence[field].on_change
    if command is None:
        return len(row_key)

    timers = TimerQueue(rows, definition.name)
    name = f"{field}:on_change:{key}"
    pending = timers.get(name)
    # A timer that is due keeps its place, or else a key that changes all the time would never get its turn.
    # One that has failed starts again, because the command may succeed after this change.
    if pending is not None and pending.method == command and not pending.failures:
        return len(row_key)
    # By position, so that the next release may rename the parameter.
    arguments = to_json([key]).decode()
    timers.put(Timer(name, now, command, arguments, version=definition.schema.version))
    return len(row_key) + 3 * len(name) + len(arguments)  # the name is also the key of two rows
