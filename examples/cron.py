"""A job scheduler with retries and notifications: ``python examples/cron.py NAME FAILURES``."""

import sys
from dataclasses import dataclass

import trio

import tercet

ATTEMPTS, TIMEOUT_SECONDS = 3, 1.0


@dataclass
class Update:
    """The event: an attempt of a job is "due", or the job is "done" or has "failed"."""

    job: str
    state: str
    attempt: int
    time: float


class DuplicateJob(tercet.Rejected):
    """A job with this name is still running."""


class Cron(tercet.StateMachine):
    """Announces each job until a worker finishes it, at most three times."""

    attempts: tercet.Table[str, int]

    @tercet.command
    def submit(self, job: str, delay: float) -> None:
        """Schedule a job. The client may retry this call: it is applied once."""
        if job in self.attempts:
            raise DuplicateJob(job)
        self.attempts[job] = 0
        self.set_timer(job, delay, self.start, job)

    @tercet.command
    def start(self, job: str) -> None:
        """Announce the next attempt, or give up. The timeout doubles with each attempt."""
        if self.attempts[job] == ATTEMPTS:
            self.emit(Update(job, "failed", self.attempts.pop(job), self.now()))
            return
        self.set_timer(job, TIMEOUT_SECONDS * 2 ** self.attempts[job], self.start, job)
        self.attempts[job] += 1
        self.emit(Update(job, "due", self.attempts[job], self.now()))

    @tercet.command
    def finish(self, job: str) -> None:
        """Complete a job, unless it has already ended."""
        if self.cancel_timer(job):
            self.emit(Update(job, "done", self.attempts.pop(job), self.now()))


async def run_job(db: tercet.Client, job: str, failures: int) -> None:
    """Submit a job and work on it. The first ``failures`` attempts fail."""
    async with db.subscribe(Cron, Update) as updates:
        await db.call(Cron.submit, job, 0.1)
        async for _, update in updates:
            if update.job == job:
                print(f"{job}: {update.state}, attempt {update.attempt}")
                if update.state != "due":
                    return
                if update.attempt > failures:
                    await db.call(Cron.finish, job)


async def main(job: str, failures: str) -> None:
    """Run a one-member cluster inside this program."""
    async with tercet.member("cron", machines=[Cron], listen_peer_urls=[], listen_client_urls=[]) as db:
        await run_job(db, job, int(failures))


if __name__ == "__main__":
    trio.run(main, sys.argv[1], sys.argv[2])
