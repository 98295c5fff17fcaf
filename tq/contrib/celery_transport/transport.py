"""kombu's transport over tq: the connections and channels that Celery speaks to.

Messages go two ways:

- What shall last is a task of tq in the queue that it is routed to (``messages.py``);
  who consumes it, claims it (``consumer.py``).
- What is *transient*, or goes to a fanout exchange, is for who listens now (``pubsub.py``): remote control, its
  replies, events. A queue is for that if it vanishes with its consumer.

Celery addresses queues by name; who publishes to an exchange finds them by bindings
that all processes know (``bindings.py``).

A lost connection is no matter of Celery's: the client under it finds another broker, repeats what was not answered, and
goes on claiming. Celery hears of an error when that has taken longer than its time-out.
"""

from __future__ import annotations

import os
import uuid
from collections import deque
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.utils.url import as_url

from tq.client.clock import SteadyClock
from tq.client.operations.outbox import outbox_here
from tq.client.specs import TaskSpec
from tq.client.sync_client import Client
from tq.contrib.celery_clients import client_of, hidden, new_client
from tq.contrib.celery_transport.bindings import Bindings
from tq.contrib.celery_transport.channel import Channel
from tq.contrib.celery_transport.consumer import Delivery
from tq.contrib.celery_transport.continuations import exempt_continuations
from tq.contrib.celery_transport.delivery_queue import Inbox
from tq.contrib.celery_transport.messages import message_of, task_of
from tq.contrib.celery_transport.pubsub import Publisher, Subscriber, Word
from tq.contrib.celery_transport.queues import DECLARED, LASTING
from tq.contrib.celery_transport.worker_hooks import enter_worker, runs_task
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, TqError
from tq.version import VERSION

__all__ = ["Channel", "Transport"]

WAKE: Final = 1.0
"""So often an event loop wakes at least: one in a thread, as in tests of users, sees only then that it shall end."""
GONE_MAX: Final = 100
SHOWN: Final = frozenset(["ca_file", "insecure", "priorities", "timeout"])
"""Options of the transport that are no secret."""
CLOCK: Final = SteadyClock()
AWAY: Final = 5.0
AGAIN: Final = 1.0
"""So long after brokers did not answer, another try to connect waits no longer than that."""
_AWAY: Final[WeakKeyDictionary[Client, float]] = WeakKeyDictionary()
"""When that was last."""
_STATE: Final = virtual.BrokerState()
"""Exchanges and bindings that this process has declared, whatever connection it did so by."""


def _nothing() -> None: ...


def _url_of(connection: Any) -> str:
    """With several URLs kombu goes from one to the next when it cannot connect, and takes the
    next one to pieces. Our client wants all."""
    if connection.alt:
        return ";".join(connection.alt)
    if "://" in connection.hostname:
        return str(connection.hostname)
    to = connection
    return str(as_url(to.transport_cls, to.hostname, to.port, to.userid, to.password))


class Transport(virtual.Transport):
    """
    Attributes:
        inbox: what came for which channel; None: an error, for whoever drains.
        ears: queues that vanish, by name.
        gone: names of the last ones that did. Kombu deletes them once more.
    """

    can_parse_url = True
    driver_type = driver_name = "tq"
    connection_errors = (BrokerUnavailable, NotLeader, ConnectionError)
    recoverable_connection_errors = connection_errors
    recoverable_channel_errors = (Backpressure,)
    channel_errors = (ChannelError, TqError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, batch_publish=True, exchange_type=frozenset(["direct", "topic", "fanout"]), heartbeats=False
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        options = client.transport_options
        self._url = _url_of(client)
        client.info = self._info
        self.priorities = options.get("priorities", "rabbitmq")
        self.state = _STATE
        self.inbox: Inbox[tuple[Channel, list[Delivery] | tuple[str, bytes] | TqError]] = Inbox()
        self.subscribers: dict[str, Subscriber] = {}
        self.gone: deque[str] = deque(maxlen=GONE_MAX)
        self._pid = os.getpid()
        self._own: tuple[int, Client, Publisher, Bindings] | None = None  # of the process with this id
        self._wakes: Any = None  # timer of an event loop
        self._of_process()
        enter_worker()
        exempt_continuations()

    def _of_process(self) -> tuple[int, Client, Publisher, Bindings]:
        """A server may load an app, which sends something, and fork then: Celery keeps its connections."""
        pid = os.getpid()
        if self._own is None or self._own[0] != pid:
            tq = client_of(self._url, self.client.transport_options, self.client.ssl, is_hasty=True)
            self.subscribers.clear()
            self._own = pid, tq, Publisher(tq, partial(self._spread, tq, Bindings(tq))), Bindings(tq)
        return self._own

    def _spread(self, tq: Client, bindings: Bindings, word: Word) -> None:
        """Into the queues that last and are bound to its exchange: of somebody who keeps all events."""
        exchange, routing_key, data = word
        for queue in bindings.queues(exchange, routing_key) if exchange else ():
            tq.submit_spec(self.task_of(queue, message_of(data)))

    def submit(self, task: TaskSpec) -> None:
        tq = self.tq
        try:
            tq.submit_spec(task)
        except BrokerUnavailable:
            _AWAY[tq] = CLOCK.monotonic_s()
            raise

    def task_of(self, queue: str, message: dict[str, Any], *, is_other: bool = False) -> TaskSpec:
        return DECLARED.get(queue, LASTING).limited(task_of(queue, message, self.priorities, is_other=is_other))

    @property
    def tq(self) -> Client:
        hasty = self._of_process()[1]
        return client_of(self._url, self.client.transport_options, self.client.ssl) if runs_task() else hasty

    def new_client(self) -> Client:
        return new_client(self._url, self.client.transport_options, self.client.ssl)

    @property
    def publisher(self) -> Publisher:
        return self._of_process()[2]

    @property
    def bindings(self) -> Bindings:
        return self._of_process()[3]

    def _info(self) -> dict[str, Any]:
        """What a connection says of itself, to all who may ask a worker for its statistics: no secret."""
        told: dict[str, Any] = type(self.client).info(self.client)
        options = {name: value for name, value in self.client.transport_options.items() if name in SHOWN}
        told.update(hostname=hidden(self._url), userid=None, password=None, alternates=[], ssl=bool(told["ssl"]))
        told["transport_options"] = options
        return told

    def driver_version(self) -> str:
        return VERSION

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._url if include_password else hidden(self._url, mask)

    def establish_connection(self) -> Transport:
        """Kombu tries several times. What it waits for brokers that do not answer, it waits once; a task has time. What
        goes into an outbox needs nobody there."""
        if outbox_here() is not None:
            return self
        tq, wait_s = self.tq, None if runs_task() else self.client.connect_timeout or None
        if wait_s is not None and CLOCK.monotonic_s() - _AWAY.get(tq, -AWAY) < AWAY:
            wait_s = min(wait_s, AGAIN)
        try:
            tq.tell([], timeout=wait_s)  # is anybody there
        except BrokerUnavailable:
            _AWAY[tq] = CLOCK.monotonic_s()
            raise
        return self

    def create_channel(self, connection: Transport) -> Channel:
        channel = Channel(connection)
        self.channels.append(channel)
        return channel

    def close_connection(self, connection: Transport) -> None:
        """In the child of a fork nothing is done: all of it is the parent's."""
        if self._pid == os.getpid():
            for channel in list(self.channels):
                channel.close()
            for name in list(self.subscribers):
                self.forget(name)
            self.publisher.close()
            self.inbox.close()

    def subscriber(self, name: str) -> Subscriber:
        if name not in self.subscribers:
            self.subscribers[name] = Subscriber(self.tq, name, uuid.uuid4(), {("", name): None})
        return self.subscribers[name]

    def forget(self, name: str) -> bool:
        """Whether it was one that vanishes."""
        subscriber = self.subscribers.pop(name, None)
        if subscriber is None:
            return False
        subscriber.close()
        self.gone.append(name)
        DECLARED.pop(name, None)
        self.state.queue_bindings_delete(name)
        for exchange in self.state.exchanges.values():
            exchange["table"][:] = [row for row in exchange["table"] if row[2] != name]
        return True

    # ---- what comes --------------------------------------------------------------------------------

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Handle one thing. Raises TimeoutError, and what ended the intake."""
        channel, item = self.inbox.take(timeout)
        if isinstance(item, TqError):
            raise item
        channel.deliver(item)

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        loop.add_reader(self.inbox.descriptor, self.on_readable, connection, loop)
        self._wakes = loop.call_repeatedly(WAKE, _nothing)

    def unregister_from_event_loop(self, connection: Transport, loop: Any) -> None:
        loop.remove_reader(self.inbox.descriptor)
        if self._wakes is not None:
            self._wakes.cancel()

    def on_readable(self, connection: Transport, loop: Any) -> None:
        """One at a time: the loop comes back as long as there is more."""
        try:
            self.drain_events(connection, timeout=0)
        except TimeoutError:
            pass
