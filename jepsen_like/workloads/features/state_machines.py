"""Differential test of a user state machine: each call also runs on a local instance, which must agree."""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from typing import Any, Final

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import RpcError
from tercet.core.statemachine.declare import Method
from tercet.net.client.state_machines import call_machine

from .base import FeatureClient
from .ledger import Ledger, LedgerState

__all__ = ["play_machines"]

_STEPS: Final = (10, 40)
_TOGETHER: Final = (3, 9)
_NAMES: Final = ("ann", "bob", "cy", "ößi", "")


async def play_machines(feature: FeatureClient) -> None:
    """Run one iteration."""
    both = _Both(feature)
    await both.call(Ledger.begin, both.scene)
    for _ in range(feature.draw.randrange(*_STEPS)):
        await both.step()
    await both.compare()
    feature.later = both.compare


class _Both:
    """The cluster's state machine and a local reference instance."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw = feature, feature.draw
        self.scene = feature.recorder.time(feature.setting.now())
        self.own = Ledger()
        self.serial = 0

    async def step(self) -> None:
        """Make one random call."""
        name, other = self.draw.choice(_NAMES), self.draw.choice(_NAMES)
        match self.draw.randrange(14):
            case 0 | 1 | 2 | 3:
                amount, note = self.draw.randrange(-20, 30), self.draw.choice(("", "", name * 30, "x"))
                await self.call(Ledger.pay, self.scene, name, amount, note)
            case 4:
                await self.call(Ledger.lend, self.scene, name, other, self.draw.randrange(9) / 4)
            case 5:
                await self.call(Ledger.close, self.scene, name)
            case 6:
                await self.call(Ledger.close_last, self.scene)
            case 7:
                await self.call(Ledger.mark, self.scene, self.draw.randrange(-5, 5))
            case 8:
                await self.call(Ledger.balance, name)
            case 10:
                await self.pay_together()
            case 9:
                await self.call(
                    Ledger.shuffle, self.scene, self.draw.choices(_NAMES, k=self.draw.randrange(8))
                )
            case 11 | 12:
                await self.call(Ledger.rotate, self.scene, self.draw.sample(range(-5, 5), 3))
            case _:
                await self.compare()

    async def call(self, method: Method[..., Any], *arguments: Any) -> None:
        """Call the method on both and compare the results."""
        call = partial(call_machine, self.feature.client, method, arguments, {})
        text = str(arguments[1:])
        found = await self.feature.answer(method.name, call, value=text)
        if method is Ledger.begin and not isinstance(found, RpcError):
            found = 0  # the real result depends on earlier iterations
        before = deepcopy(self.own)
        try:
            wanted = method.function(self.own, *arguments)
        except (Rejected, KeyError) as error:
            self.own = before
            self.feature.must(
                isinstance(found, RpcError), f"{method.name}{text}: {found}, should be rejected"
            )
            self.feature.must(str(error) in str(found), f"{method.name}{text}: {found}, should be {error}")
            return
        self.feature.same(f"{method.name}{text}", found, wanted)

    async def pay_together(self) -> None:
        """Open several accounts concurrently, so that the calls are batched and the cluster orders them."""
        self.serial += 1
        names = [f"{self.serial}/{number}" for number in range(self.draw.randrange(*_TOGETHER))]

        async def pay(name: str) -> None:
            call = partial(call_machine, self.feature.client, Ledger.pay, (self.scene, name, 1), {})
            self.feature.same(f"the balance of {name}", await self.feature.ask("pay", call, value=name), 1)

        await self.feature.together(*(partial(pay, name) for name in names))
        found = await self.everything()
        order = [name for name, _ in found.accounts if name in names]
        self.feature.same("the paid accounts", sorted(order), names)
        for name in order:
            Ledger.pay.function(self.own, self.scene, name, 1)
        self.feature.same("the state", found, self.own.everything())

    async def everything(self) -> LedgerState:
        """Return the cluster's state."""
        call = partial(call_machine, self.feature.client, Ledger.everything, (), {})
        found: LedgerState = await self.feature.ask("everything", call)
        return found

    async def compare(self) -> None:
        """Compare the whole state."""
        self.feature.same("the state", await self.everything(), self.own.everything())
