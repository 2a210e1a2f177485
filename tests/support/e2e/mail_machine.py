"""The job table of ``docs/inspect.md``, one with string keys and one with a rate."""

from __future__ import annotations

import tercet

MAIL_FLAGS = ["--machine", f"{__file__}:Mail"]
DIGEST_FLAGS = ["--machine", f"{__file__}:Digests"]
CRAWLER_FLAGS = ["--machine", f"{__file__}:Crawler"]


class Mail(tercet.StateMachine):
    outbox: tercet.JobTable[int, str] = tercet.job_options(max_attempts=1)

    @tercet.command
    def send(self, key: int, text: str, label: str = "", delay: float = 0) -> None:
        self.outbox.add(key, text, label=label, delay=delay)

    @tercet.command
    def send_many(self, first: int, count: int, group: str) -> None:
        for key in range(first, first + count):
            self.outbox.add(key, "News", group=group)

    @tercet.command
    def bounce(self, key: int, error: str) -> None:
        self.outbox.fail(key, error)


class Digests(tercet.StateMachine):
    pending: tercet.JobTable[str, None]

    @tercet.command
    def add(self, user: str) -> None:
        self.pending.add(user, None)


class Crawler(tercet.StateMachine):
    sites: tercet.Table[str, None]
    visits: tercet.JobTable[int, None] = tercet.job_options(rate=1 / 3600)

    @tercet.command
    def add(self, number: int, site: str) -> None:
        self.sites[site] = None
        self.visits.add(number, None)
