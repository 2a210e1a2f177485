"""A workload of one's own for campaigns: money moves between accounts, and none is made or lost."""

from random import Random

import tercet
from tercet.jepsen_like.history.format import Operation
from tercet.sim.faults.catalog import LEADER, Fault

ACCOUNTS = ("ada", "bob", "cyd")


async def setup(db: tercet.Client) -> None:
    """Give everybody 100, once; called again until it succeeds."""
    for name in ACCOUNTS:
        if await db.get(name) is None:
            await db.put(name, "100")


async def client(db: tercet.Client, chance: Random) -> str:
    """Move some money; every client does so again and again while the cluster suffers."""
    giver, taker = chance.sample(ACCOUNTS, 2)
    amount = chance.randrange(1, 20)

    async def move(txn: tercet.Transaction) -> None:
        has, gets = int(await txn.get(giver) or 0), int(await txn.get(taker) or 0)
        if has >= amount:
            txn.put(giver, str(has - amount))
            txn.put(taker, str(gets + amount))

    await db.transaction(move)
    return f"{giver} gives {taker} {amount}"


async def check(db: tercet.Client) -> None:
    """After all faults, once: the money is still there."""
    total = sum([int(await db.get(name) or 0) for name in ACCOUNTS])
    assert total == 100 * len(ACCOUNTS), f"there are {total}"


def faults(chance: Random, members: tuple[str, ...]) -> list[Fault]:
    """Beside what is drawn: the leader loses its power while a member that lags takes over."""
    at = chance.randrange(500, 1500)  # ms
    return [
        Fault(at, "slow-disk", 1000, (chance.choice(members),), 50),
        Fault(at + 200, "power-cut", 800, (LEADER,)),
    ]


def judge(calls: tuple[Operation, ...]) -> str | None:
    """After the run, over everything that clients did: what is wrong with it, or None."""
    moves = [call for call in calls if call.f == "client" and call.outcome == "ok"]
    wrong = [call.result for call in moves if " gives " not in str(call.result)]
    return f"these are no payments: {wrong}" if wrong else None
