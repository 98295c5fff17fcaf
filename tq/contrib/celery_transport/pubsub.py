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
from tq.contrib.celery_transport.retry_log import RetryLog
from tq.errors import PermissionDenied, TqError

POLL_WAIT_S: Final = 30.0
RETRY_S: Final = 1.0
CLOSE_TIMEOUT_S: Final = 1.0
"""For a good-bye; who says none is forgotten a little later."""

TransientMessage = tuple[str, str, bytes]
"""Exchange, routing key, message."""

log = logging.getLogger("tq.contrib.under_celery.pubsub")  # logging configurations use this name


class Publisher:
    """Tells what nobody waits for here: events, which come by thousands, and replies. A worker goes on, and can be
    stopped, while there is no broker to take them."""

    def __init__(self, client: Client, spread: Callable[[TransientMessage], None]) -> None:
        """spread: also puts a word into the queues that last and are bound to its exchange."""
        self._client = client
        self._copy_to_durable_queues = spread
        self._pending: queue.SimpleQueue[TransientMessage | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def publish(self, word: TransientMessage) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, daemon=True)
            self._thread.start()
        self._pending.put(word)

    def close(self) -> None:
        if self._thread is not None:
            self._pending.put(None)
            self._thread.join(CLOSE_TIMEOUT_S)
            self._thread = None

    def _run(self) -> None:
        outage = RetryLog(log, "sending events")
        while (word := self._pending.get()) is not None:
            words = [word]
            while len(words) < limits.PUBSUB_MESSAGES_MAX and not self._pending.empty():
                word = self._pending.get()
                if word is None:
                    self._pending.put(None)
                    break
                words.append(word)
            try:
                self._client.tell(words)
                for word in words:
                    self._copy_to_durable_queues(word)
            except TqError as error:
                outage.record_failure(error)
            else:
                outage.record_success()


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
    matchers: dict[str, list[Callable[[str], object]]] = attrs.field(factory=dict)
    last_seq: int = 0
    is_closed: bool = False

    @property
    def is_fanout(self) -> bool:
        """What is sent to an exchange that asks for no key."""
        return any(key is None and exchange not in self.matchers for exchange, key in self.topics)

    def open(self) -> None:
        """From now on what comes is kept for it, for a while."""
        try:
            self.client.hear(self.id, list(self.topics), self.last_seq)
        except PermissionDenied:
            # A key that is bound to queues: this one's name is made up. What it is bound to has a known one.
            self.topics.pop(("", self.name), None)
            if self.topics:
                self.client.hear(self.id, list(self.topics), self.last_seq)

    def listen(self, put: Callable[[bytes], None]) -> None:
        """Hand on what comes until it is closed, in a thread of its own."""
        threading.Thread(target=self._run, args=(put,), daemon=True).start()

    def _run(self, put: Callable[[bytes], None]) -> None:
        pause, outage = threading.Event(), RetryLog(log, f"listening to queue {self.name}")
        while not self.is_closed:
            try:
                heard = self.client.hear(self.id, list(self.topics), self.last_seq, POLL_WAIT_S)
            except TqError as error:
                if not self.is_closed:
                    outage.record_failure(error)
                    pause.wait(RETRY_S)
                continue
            outage.record_success()
            self.last_seq = heard.last
            for exchange, key, data in heard.words:
                fits = self.matchers.get(exchange)
                if not self.is_closed and (fits is None or any(fit(key) for fit in fits)):
                    put(data)

    def close(self) -> None:
        """This also ends the question that waits."""
        if not self.is_closed:
            self.is_closed = True
            try:
                self.client.hear(self.id, [], self.last_seq, timeout=CLOSE_TIMEOUT_S)
            except TqError as error:
                log.info(
                    "tq: cannot unsubscribe from queue %s. The subscription will expire automatically: %s",
                    self.name,
                    error,
                )
