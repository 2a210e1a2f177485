"""Record what a component reports about its pending work."""

from __future__ import annotations

from collections.abc import Callable

from tercet.net.common.work import Wait, WorkReport


class RecordedWork(WorkReport):
    """The result of one call of ``report_work``, without its texts."""

    def __init__(
        self, report_work: Callable[[WorkReport], None], *, is_audit: bool = False, expects_idle: bool = False
    ) -> None:
        self.is_audit = is_audit
        self.expects_idle = expects_idle
        self.queues: list[bool] = []  # whether each has work
        self.counter_errors: list[int] = []
        self.waits: list[Wait] = []
        self.leftovers: list[tuple[object, object]] = []  # amount and subject
        report_work(self)

    def queue(self, owner: object, what: str, work: object, sleeper: object, about: object = None) -> None:
        self.queues.append(bool(work))

    def counter(self, owner: object, name: str, value: int, held: int) -> None:
        self.counter_errors.append(value - held)

    def wait(self, wait: Wait) -> None:
        self.waits.append(wait)

    def leftover(self, owner: object, what: str, amount: object, about: object = None) -> None:
        if amount:
            self.leftovers.append((amount, about))
