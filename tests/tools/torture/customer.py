"""The client side of orders, documents and campaigns: submits tasks, completes promises, and cancels a few."""

import random
import uuid
from collections import deque

from tests.tools.torture import campaigns, documents, orders, work
from tests.tools.torture.answers import Answers
from tests.tools.torture.ledger import FRAIL, PLANS
from tq import Client, Retry
from tq.errors import TqError

LIVE_MAX = 100
"""No order is placed while this many orders are unfinished, so that the drain is short."""
ANSWERS_MAX = 5
RECENT = 20


class Customer:
    def __init__(self, client: Client, by: str, rng: random.Random, *, is_mixed: bool) -> None:
        self._client = client
        self._by = by
        self._rng = rng
        self._answers = Answers(orders.LEDGER, by)
        self._is_mixed = is_mixed
        self._placed = 0
        self._is_full = False
        self._has_hook = False
        self._recent: deque[tuple[str, str]] = deque(maxlen=RECENT)

    def order(self) -> None:
        """Place an order. Some delivery promises are completed before their order is submitted."""
        if self._is_full:
            return
        self._placed += 1
        order, id = f"{self._by}/{self._placed}", str(uuid.UUID(bytes=work.new_id(self._rng)))
        plan = self._rng.choices(PLANS, (7, 1, 1, 1))[0]
        promise = orders.delivered.handle(key=order).id
        orders.LEDGER.write("ordered", order=order, id=id, plan=plan, promise=promise, is_mixed=self._is_mixed)
        if self._rng.random() < 0.2:
            self._answers.give(self._client, promise, lambda text: orders.delivered.complete(order, text))
        retry = orders.RETRY if plan != FRAIL else Retry(max_attempts=1)
        sellers = orders.SELLERS if plan != FRAIL and self._rng.random() < 0.75 else orders.RETRIABLE_SELLERS
        try:
            self._rng.choice(sellers).options(id=id, retry=retry).submit(order, plan)
        except TqError:
            return  # The outcome is unknown.
        orders.LEDGER.write("accepted", order=order)
        self._recent.append((order, id))

    def submit_documents(self) -> None:
        """Submit documents once a worker has declared their hook, because a task that finishes earlier gets none."""
        try:
            self._has_hook = self._has_hook or bool(self._client.hooks())
        except TqError:
            return
        if self._has_hook and not self._is_full:
            documents.submit_documents(self._rng)

    def start_campaign(self) -> None:
        if not self._is_full:
            campaigns.submit(self._rng)

    def answer(self) -> None:
        """Complete some of the open promises."""
        try:
            live = self._client.list(queue=work.ORDERS, state="live", limit=LIVE_MAX).tasks
            open_promises = self._answers.open(self._client, LIVE_MAX)
        except TqError:
            return
        self._is_full = len(live) == LIVE_MAX
        for promise in self._rng.sample(open_promises, min(len(open_promises), ANSWERS_MAX)):
            self._answers.give(self._client, promise)

    def cancel(self) -> None:
        if not self._recent:
            return
        order, id = self._rng.choice(self._recent)
        orders.LEDGER.write("cancelling", order=order)
        try:
            self._client.cancel(id)
        except TqError:
            pass  # The order has finished, or the outcome is unknown.
