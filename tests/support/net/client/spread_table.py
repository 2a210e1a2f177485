"""A state machine whose rows get the tasks of ``Client.spread``."""

from __future__ import annotations

import tercet

from .spread import Tasks, until


class Jobs(tercet.StateMachine):
    rows: tercet.Table[int, str]

    @tercet.command
    def change(self, put: list[int], delete: list[int], value: str = "") -> None:
        self.rows.update(dict.fromkeys(put, value))
        for key in delete:
            del self.rows[key]

    @tercet.command
    def clear(self, put: tuple[int, ...] = ()) -> None:
        self.rows.clear()
        self.rows.update(dict.fromkeys(put, ""))


async def until_keys(tasks: Tasks, *keys: object, seconds: float = 25) -> None:
    """Wait until exactly one task runs for each of ``keys``, which are in order."""
    await until(lambda: sorted(task.key for task in tasks.running) == list(keys), seconds)
