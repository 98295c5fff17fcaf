"""In-memory fakes for external services. As with real services, their effects survive a worker crash."""

from dataclasses import dataclass, field
from datetime import date


class Bank:
    """A payment service that ignores repeated charges with the same idempotency key.

    Attributes:
        charged: The amount charged in cents, by idempotency key.
        refunded: The amount refunded in cents, by idempotency key.
        voided: The keys that can no longer be charged.
    """

    def __init__(self) -> None:
        self.charged: dict[str, int] = {}
        self.refunded: dict[str, int] = {}
        self.voided: set[str] = set()

    async def charge(self, cents: int, key: str) -> str:
        if key in self.voided:
            raise ValueError(f"the key {key} was voided")
        self.charged.setdefault(key, cents)
        return f"receipt for {cents}"

    async def refund(self, key: str) -> None:
        """Refund the charge with this key if there is one, and reject any later charge with that key."""
        self.voided.add(key)
        if key in self.charged:
            self.refunded[key] = self.charged[key]


class Unavailable(Exception):
    """A temporary error: the service is unavailable."""


class Shop:
    """A service that ships orders and requests reviews.

    Attributes:
        is_down: Set this to simulate an outage.
        sent: The shipped orders, including duplicates.
        asked: The orders for which a review was requested.
    """

    def __init__(self) -> None:
        self.is_down = False
        self.sent: list[str] = []
        self.asked: list[str] = []

    async def send(self, order: str) -> None:
        if self.is_down:
            raise Unavailable
        self.sent.append(order)

    async def ask_for_review(self, order: str) -> None:
        self.asked.append(order)


class Warehouse:
    """A data warehouse.

    Attributes:
        tables: For each table, the number of rows loaded from each file.
        dropped: The names of the dropped tables, which cannot be used again.
        published: The name of the published table.
    """

    def __init__(self) -> None:
        self.tables: dict[str, dict[str, int]] = {}
        self.dropped: set[str] = set()
        self.published = ""

    async def create(self, table: str) -> None:
        if table in self.dropped:
            raise ValueError(f"the table {table} was dropped")
        self.tables.setdefault(table, {})

    async def drop(self, table: str) -> None:
        self.dropped.add(table)
        self.tables.pop(table, None)

    async def files(self, day: date) -> list[str]:
        return [f"{day}-{shop}.csv" for shop in ("berlin", "lyon", "turin")]

    async def load(self, file: str, table: str) -> int:
        self.tables[table][file] = len(file)
        return len(file)

    async def publish(self, table: str) -> None:
        self.published = table


@dataclass(frozen=True)
class Call:
    """A tool call requested by the model. A risky call needs approval."""

    name: str
    arguments: str
    risky: bool = False


@dataclass(frozen=True)
class Reply:
    text: str
    calls: list[Call] = field(default_factory=list)


class Model:
    """A language model with scripted replies.

    Attributes:
        calls: The names of the tools that have run.
        requests: The number of chat requests.
    """

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.requests = 0

    async def chat(self, messages: list[str]) -> Reply:
        self.requests += 1
        if len(messages) > 1:
            return Reply("; ".join(messages[1:]))
        return Reply("", [Call("search", "flights"), Call("book", "flight 17", risky=True)])

    async def run(self, call: Call) -> str:
        self.calls.append(call.name)
        return f"{call.name}: {call.arguments}"


BANK, SHOP, WAREHOUSE, MODEL = Bank(), Shop(), Warehouse(), Model()
