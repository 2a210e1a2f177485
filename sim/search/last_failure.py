"""Keep the plan of a test's last failure in Hypothesis's database, so that the next search tries it first."""

from __future__ import annotations

from contextlib import suppress

from hypothesis import Phase, settings

from .plan import TestPlan, read_plan


class LastFailure:
    """The stored plan of one test. Nothing is stored if the settings lack a database or ``Phase.reuse``.

    Args:
        key: Identifies the test and the faults that it allows. A fault that the user has excluded since the
            failure must not be retried.
    """

    def __init__(self, user_settings: settings, key: str) -> None:
        self._database = user_settings.database if Phase.reuse in user_settings.phases else None
        self._key = key.encode()

    def load(self) -> tuple[TestPlan, bool] | None:
        """Return the plan and whether it has been shrunk, or None if no plan is stored."""
        if self._database is not None:
            for value in self._database.fetch(self._key):
                with suppress(ValueError):  # another release may have written it
                    state, _, plan = value.decode().partition(" ")
                    return read_plan(plan), state == "shrunk"
        return None

    def save(self, plan: TestPlan, *, is_shrunk: bool) -> None:
        """Replace the stored plan."""
        self.clear()
        if self._database is not None:
            state = "shrunk" if is_shrunk else "found"
            self._database.save(self._key, f"{state} {plan}".encode())

    def clear(self) -> None:
        """Delete the stored plan, if there is one."""
        if self._database is not None:
            for value in list(self._database.fetch(self._key)):
                self._database.delete(self._key, value)
