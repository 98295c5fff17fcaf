"""What clients do with orders (orders.py): they place some, answer what those ask, and cancel a few."""

from __future__ import annotations

import random
import uuid
from collections import deque

from tests.tools.torture import orders, work
from tests.tools.torture.answers import Answers
from tests.tools.torture.ledger import FRAIL, PLANS
from tq import Client, Retry
from tq.errors import TqError

LIVE_MAX = 100
"""Orders and tasks of theirs; before there are fewer nothing is ordered, so that the drain is short."""
ANSWERS_MAX = 5
RECENT = 20


class Customer:
    def __init__(self, client: Client, by: str, draw: random.Random) -> None:
        self._client = client
        self._by = by
        self._draw = draw
        self._answers = Answers(orders.LEDGER, by)
        self._placed = 0
        self._is_full = False
        self._recent: deque[tuple[str, str]] = deque(maxlen=RECENT)

    def order(self) -> None:
        """Some are delivered before they are placed."""
        if self._is_full:
            return
        self._placed += 1
        order, id = f"{self._by}/{self._placed}", str(uuid.UUID(bytes=work.new_id(self._draw)))
        plan = self._draw.choices(PLANS, (7, 1, 1, 1))[0]
        promise = orders.delivered.handle(key=order).id
        orders.LEDGER.write("ordered", order=order, id=id, plan=plan, promise=promise)
        if self._draw.random() < 0.2:
            self._answers.give(self._client, promise, lambda text: orders.delivered.complete(order, text))
        retry = orders.RETRY if plan != FRAIL else Retry(max_attempts=1)
        try:
            self._draw.choice(orders.SELLERS).options(id=id, retry=retry).submit(order, plan)
        except TqError:
            return  # whether it was taken is unknown
        orders.LEDGER.write("accepted", order=order)
        self._recent.append((order, id))

    def answer(self) -> None:
        """Some of what is asked."""
        try:
            live = self._client.list(queue=work.ORDERS, state="live", limit=LIVE_MAX).tasks
            asked = self._answers.open(self._client, LIVE_MAX)
        except TqError:
            return
        self._is_full = len(live) == LIVE_MAX
        for promise in self._draw.sample(asked, min(len(asked), ANSWERS_MAX)):
            self._answers.give(self._client, promise)

    def cancel(self) -> None:
        if not self._recent:
            return
        order, id = self._draw.choice(self._recent)
        orders.LEDGER.write("cancelling", order=order)
        try:
            self._client.cancel(id)
        except TqError:
            pass  # it has ended, or whether it was cancelled is unknown
