"""Stand-ins for a payment service and a mail server. A real shop would call their APIs here."""

import logging

log = logging.getLogger(__name__)


class BankUnavailable(Exception):
    """A temporary error, after which the charge can be retried."""


class CardDeclined(Exception):
    """A permanent error."""


class Bank:
    """A bank that supports idempotency keys.

    Attributes:
        statement: The charges, as (card, cents) pairs.
        is_down: Set this to simulate an outage.
    """

    def __init__(self) -> None:
        self.statement: list[tuple[str, int]] = []
        self.is_down = False
        self._receipts: dict[str, str] = {}

    async def charge(self, card: str, cents: int, key: str | None = None) -> str:
        """Charge the card and return a receipt number. A repeated key returns the original receipt."""
        if self.is_down:
            raise BankUnavailable
        if card == "stolen":
            raise CardDeclined(card)
        if key is not None and key in self._receipts:
            return self._receipts[key]
        self.statement.append((card, cents))
        receipt = f"R{len(self.statement)}"
        if key is not None:
            self._receipts[key] = receipt
        return receipt


class Mailer:
    async def send(self, to: str, text: str) -> None:
        log.info("mail to %s: %s", to, text)
