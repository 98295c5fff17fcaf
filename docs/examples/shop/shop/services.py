"""A fake payment service. As with a real one, its charges survive a worker crash."""

from __future__ import annotations


class BankAway(Exception):
    """A temporary error: the bank is unavailable."""


class CardRefused(Exception):
    """A permanent error: the card was declined."""


class Bank:
    """A bank that supports idempotency keys.

    Attributes:
        statement: The charges, as (card, cents) pairs.
        is_away: Set this to simulate an outage.
    """

    def __init__(self) -> None:
        self.statement: list[tuple[str, int]] = []
        self.is_away = False
        self._receipts: dict[str, str] = {}

    def charge(self, card: str, cents: int, key: str | None = None) -> str:
        """Charge the card and return a receipt number. A repeated key returns the original receipt."""
        if self.is_away:
            raise BankAway
        if card == "stolen":
            raise CardRefused(card)
        if key is not None and key in self._receipts:
            return self._receipts[key]
        self.statement.append((card, cents))
        receipt = f"R{len(self.statement)}"
        if key is not None:
            self._receipts[key] = receipt
        return receipt


BANK = Bank()
