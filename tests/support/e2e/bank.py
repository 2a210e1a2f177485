"""A state machine with timers and a rejection. The samples of ``stored_raise`` depend on it."""

import tercet


class Bank(tercet.StateMachine):
    balances: tercet.Table[str, int]

    @tercet.command
    def deposit(self, account: str, cents: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + cents
        return self.balances[account]

    @tercet.command
    def transfer(self, source: str, target: str, cents: int) -> None:
        if self.balances.get(source, 0) < cents:
            raise tercet.Rejected(f"{source} lacks {cents} cents")
        self.deposit(source, -cents)
        self.deposit(target, cents)

    @tercet.command
    def transfer_later(self, seconds: float, source: str, target: str, cents: int) -> None:
        self.set_timer(target, seconds, self.transfer, source, target, cents)

    @tercet.query
    def read(self) -> dict[str, int]:
        return dict(self.balances)
