"""Differential test of a user state machine: each call also runs on a local instance, which must agree."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import deepcopy
from functools import partial
from typing import Any, Final

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import RpcError
from tercet.net.client.state_machines import call_machine
from tercet.net.statemachine.declare import Method
from tercet.net.statemachine.definition import definition_of

from ..workload import feature_workload
from .base import FeatureClient
from .call_options import Gate, check_call_options
from .exactly_once import Meter, run_exactly_once
from .ledger import Ledger, LedgerState

__all__ = ["run_machines"]

_STEPS: Final = (10, 40)
_CONCURRENT_CALLS: Final = (3, 9)
_NAMES: Final = ("ann", "bob", "cy", "ößi", "")


@feature_workload(
    "machines",
    checks="state machine semantics",
    pause_ms=1500,
    summary=(
        "A state machine with every field type returns the same results and errors as a local "
        "instance. Includes `exactly-once`."
    ),
    options={"machines": (definition_of(Ledger), definition_of(Meter), definition_of(Gate))},
)
async def run_machines(feature: FeatureClient) -> None:
    """Run one iteration, after one of the ``exactly-once`` workload."""
    await run_exactly_once(feature)
    comparison = _Comparison(feature)
    await comparison.call(Ledger.begin, comparison.iteration)
    for _ in range(feature.rng.randrange(*_STEPS)):
        await comparison.step()
    await comparison.compare()
    feature.deferred_check = comparison.compare
    await check_call_options(feature)


class _Comparison:
    """The cluster's state machine and a local reference instance."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.rng = feature, feature.rng
        self.iteration = feature.recorder.time(feature.context.now())
        self.reference = Ledger()
        self.serial = 0

    async def step(self) -> None:
        """Make one random call."""
        name, other = self.rng.choice(_NAMES), self.rng.choice(_NAMES)
        match self.rng.randrange(14):
            case 0 | 1 | 2 | 3:
                amount, note = self.rng.randrange(-20, 30), self.rng.choice(("", "", name * 30, "x"))
                await self.call(Ledger.pay, self.iteration, name, amount, note)
            case 4:
                await self.call(Ledger.lend, self.iteration, name, other, self.rng.randrange(9) / 4)
            case 5:
                await self.call(Ledger.close, self.iteration, name)
            case 6:
                await self.call(Ledger.close_last, self.iteration)
            case 7:
                await self.call(Ledger.mark, self.iteration, self.rng.randrange(-5, 5))
            case 8:
                await self.call(Ledger.balance, name)
            case 10:
                await self.pay_concurrently()
            case 9:
                await self.call(
                    Ledger.shuffle, self.iteration, self.rng.choices(_NAMES, k=self.rng.randrange(8))
                )
            case 11 | 12:
                await self.call(Ledger.rotate, self.iteration, self.rng.sample(range(-5, 5), 3))
            case _:
                await self.compare()

    async def call(self, method: Method[..., Any], *arguments: Any) -> None:
        """Call the method on both and compare the results."""
        call = partial(call_machine, self.feature.client, method, arguments, {})
        text = str(arguments[1:])
        found = await self.feature.request(method.name, call, value=text)
        if method is Ledger.begin and not isinstance(found, RpcError):
            found = 0  # the real result depends on earlier iterations
        before = deepcopy(self.reference)
        try:  # on plain dicts, because a call of the bound method would use the code under test
            expected = method.function(self.reference, *arguments)
        except (Rejected, KeyError) as error:
            self.reference = before
            self.feature.check(
                isinstance(found, RpcError), f"{method.name}{text}: {found}, should be rejected"
            )
            self.feature.check(str(error) in str(found), f"{method.name}{text}: {found}, should be {error}")
            return
        self.feature.check_equal(f"{method.name}{text}", found, expected)

    async def pay_concurrently(self) -> None:
        """Open several accounts concurrently, so that the calls are batched and the cluster orders them.

        Calls that must fail, of the same and of another command, join the batch.
        """
        self.serial += 1
        names = [f"{self.serial}/{number}" for number in range(self.rng.randrange(*_CONCURRENT_CALLS))]

        async def pay(name: str) -> None:
            call = partial(call_machine, self.feature.client, Ledger.pay, (self.iteration, name, 1), {})
            self.feature.check_equal(
                f"the balance of {name}", await self.feature.expect_ok("pay", call, value=name), 1
            )

        calls: list[Callable[[], Awaitable[None]]] = [partial(pay, name) for name in names]
        for name in self.rng.sample(names, 2):
            calls.append(partial(self.call, Ledger.pay, self.iteration, f"{name} overdrawn", -1))
            calls.append(partial(self.call, Ledger.close, self.iteration, f"{name} missing"))
        self.rng.shuffle(calls)
        await self.feature.concurrently(*calls)
        found = await self.everything()
        order = [name for name, _ in found.accounts if name in names]
        self.feature.check_equal("the paid accounts", sorted(order), names)
        # A table is ordered by key, so the state shows only which of the calls was the last.
        for name in sorted(order, key=lambda one: (one, 1) == found.latest):
            Ledger.pay.function(self.reference, self.iteration, name, 1)
        self.feature.check_equal("the state", found, self.reference.everything())

    async def everything(self) -> LedgerState:
        """Return the cluster's state."""
        call = partial(call_machine, self.feature.client, Ledger.everything, (), {})
        found: LedgerState = await self.feature.expect_ok("everything", call)
        return found

    async def compare(self) -> None:
        """Compare the whole state."""
        self.feature.check_equal("the state", await self.everything(), self.reference.everything())
