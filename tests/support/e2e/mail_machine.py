"""The job table of ``docs/state-machine-operations.md``, on real members."""

from __future__ import annotations

import tercet

MAIL_FLAGS = ["--machine", f"{__file__}:Mail"]


class Mail(tercet.StateMachine):
    outbox: tercet.JobTable[int, str] = tercet.job_options(max_attempts=1)

    @tercet.command
    def send(self, key: int, text: str, label: str = "", delay: float = 0) -> None:
        self.outbox.add(key, text, label=label, delay=delay)

    @tercet.command
    def bounce(self, key: int, error: str) -> None:
        self.outbox.fail(key, error)
