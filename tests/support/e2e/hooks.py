"""A state machine with every control of jobs, and its earlier version. The stored samples depend on both."""

from dataclasses import dataclass
from typing import Any

import tercet

CENTURY_SECONDS = 3.2e9
#: The lowest rate. After one start, the next is due in 31 years.
SLOW = 1e-9
#: The timer that calls ``on_failure`` for the first job of ``outbox``.
FAILURE_TIMER = "outbox:failed/1"


@dataclass
class Fee:
    euros: str


class Webhooks(tercet.StateMachine):
    fees: tercet.Table[str, Fee]

    @tercet.command
    def set_fee(self, customer: str, euros: str) -> None:
        self.fees[customer] = Fee(euros)


@dataclass
class FeeInCents:
    cents: int


class Hooks(tercet.StateMachine, version=2):
    fees: tercet.Table[str, FeeInCents]
    given_up: list[str]
    outbox: tercet.JobTable[str, str] = tercet.job_options(
        fair=True, backoff=CENTURY_SECONDS, max_backoff=CENTURY_SECONDS, on_failure="give_up"
    )
    paused: tercet.JobTable[str, str]
    metered: tercet.JobTable[str, str] = tercet.job_options(rate=SLOW)
    chores: tercet.JobTable[str, float] = tercet.job_options(
        periodic={"second": 1, "century": CENTURY_SECONDS, "leap day": "0 3 29 2 *"},
        time_zone="Europe/Berlin",
    )

    @tercet.convert(FeeInCents, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> dict[str, Any]:
        return {"cents": int(old["euros"]) * 100}

    @tercet.command
    def fill(self) -> None:
        outbox = self.outbox
        outbox.add("failed", "", group="awaiting")
        outbox.add("behind a failure", "", group="awaiting")
        outbox.fail("failed", "broken")
        # A group waits only briefly for ``on_failure``. Delaying its timer keeps the rows of that moment.
        self.set_timer(FAILURE_TIMER, CENTURY_SECONDS, self.give_up, "failed")
        outbox.pause("paused")
        outbox.add("in a paused group", "", group="paused")
        outbox.set_group_rate("slow", SLOW)
        outbox.set_group_limit("slow", 3)
        outbox.add("first", "", group="slow")
        outbox.add("throttled", "", group="slow")
        outbox.add("updated", "old")
        outbox.add("postponed", "")
        outbox.add("retried", "", label="flaky")
        outbox.add("unserved", "", group="other", label="rare", priority=2)
        self.paused.pause()
        self.paused.add("in a paused table", "")
        self.metered.add("first", "")
        self.metered.add("over the rate", "")

    @tercet.command
    def update(self) -> None:
        self.outbox.add_or_update("updated", "new", priority=7, group="moved")

    @tercet.command
    def postpone(self, key: str) -> None:
        self.outbox.postpone(key, CENTURY_SECONDS)

    @tercet.command
    def end_group_rate(self) -> None:
        self.outbox.set_group_rate("slow", None)

    @tercet.command
    def give_up(self, key: str) -> None:
        self.given_up.append(key)

    @tercet.query
    def cents(self, customer: str) -> int:
        return self.fees[customer].cents

    @tercet.query
    def statuses(self) -> dict[str, tercet.JobStatus]:
        tables = (self.outbox, self.paused, self.metered)
        return {key: table.status(key) for table in tables for key in table}
