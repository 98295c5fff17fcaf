"""Messages for whoever listens now: remote control of Celery's workers, the replies, and events.

The queues for them vanish with their consumer. So the leader alone has them, in memory
(``tq/broker/replica/pubsub.py``); its end loses what was on the way, as a restart of RabbitMQ or Redis does.
"""

from __future__ import annotations

import logging
import queue
import threading
import uuid
from collections.abc import Callable
from typing import Final

import attrs

from tq import limits
from tq.client.sync_client import Client
from tq.contrib.celery_transport.retry_log import Outage
from tq.errors import PermissionDenied, TqError

WAIT: Final = 30.0
PAUSE: Final = 1.0
CLOSE_WAIT: Final = 1.0
"""For a good-bye; who says none is forgotten a little later."""

Word = tuple[str, str, bytes]
"""Exchange, routing key, message."""

log = logging.getLogger("tq.contrib.under_celery.pubsub")  # logging configurations use this name


class Publisher:
    """Tells what nobody waits for here: events, which come by thousands, and replies. A worker goes on, and can be
    stopped, while there is no broker to take them."""

    def __init__(self, client: Client, spread: Callable[[Word], None]) -> None:
        """spread: also puts a word into the queues that last and are bound to its exchange."""
        self._client = client
        self._spread = spread
        self._words: queue.SimpleQueue[Word | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def tell(self, word: Word) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, daemon=True)
            self._thread.start()
        self._words.put(word)

    def close(self) -> None:
        if self._thread is not None:
            self._words.put(None)
            self._thread.join(CLOSE_WAIT)
            self._thread = None

    def _run(self) -> None:
        outage = Outage(log, "sending events")
        while (word := self._words.get()) is not None:
            words = [word]
            while len(words) < limits.WORDS_MAX and not self._words.empty():
                word = self._words.get()
                if word is None:
                    self._words.put(None)
                    break
                words.append(word)
            try:
                self._client.tell(words)
                for word in words:
                    self._spread(word)
            except TqError as error:
                outage.goes_on(error)
            else:
                outage.is_over()


@attrs.define(eq=False)
class Subscriber:
    """One such queue.

    Attributes:
        topics: what it is bound to: exchange, and routing key or None for all.
        fits: of the exchanges that have patterns: whether a routing key fits one of this queue's.
    """

    client: Client
    name: str
    id: uuid.UUID
    topics: dict[tuple[str, str | None], None] = attrs.field(factory=dict)
    fits: dict[str, list[Callable[[str], object]]] = attrs.field(factory=dict)
    heard: int = 0
    is_over: bool = False

    @property
    def hears_all(self) -> bool:
        """What is sent to an exchange that asks for no key."""
        return any(key is None and exchange not in self.fits for exchange, key in self.topics)

    def open(self) -> None:
        """From now on what comes is kept for it, for a while."""
        try:
            self.client.hear(self.id, list(self.topics), self.heard)
        except PermissionDenied:
            # A key that is bound to queues: this one's name is made up. What it is bound to has a known one.
            self.topics.pop(("", self.name), None)
            if self.topics:
                self.client.hear(self.id, list(self.topics), self.heard)

    def listen(self, put: Callable[[bytes], None]) -> None:
        """Hand on what comes until it is closed, in a thread of its own."""
        threading.Thread(target=self._run, args=(put,), daemon=True).start()

    def _run(self, put: Callable[[bytes], None]) -> None:
        pause, outage = threading.Event(), Outage(log, f"listening to queue {self.name}")
        while not self.is_over:
            try:
                heard = self.client.hear(self.id, list(self.topics), self.heard, WAIT)
            except TqError as error:
                if not self.is_over:
                    outage.goes_on(error)
                    pause.wait(PAUSE)
                continue
            outage.is_over()
            self.heard = heard.last
            for exchange, key, data in heard.words:
                fits = self.fits.get(exchange)
                if not self.is_over and (fits is None or any(fit(key) for fit in fits)):
                    put(data)

    def close(self) -> None:
        """This also ends the question that waits."""
        if not self.is_over:
            self.is_over = True
            try:
                self.client.hear(self.id, [], self.heard, timeout=CLOSE_WAIT)
            except TqError as error:
                log.info(
                    "tq: cannot unsubscribe from queue %s. The subscription will expire automatically: %s",
                    self.name,
                    error,
                )
