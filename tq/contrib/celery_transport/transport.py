"""The kombu transport for tq, which provides the connections and channels that Celery uses.

There are two kinds of messages:

- A durable message becomes a tq task in the queue that it is routed to (``messages.py``), and consumers claim it
  (``consumer.py``).
- A transient message, or one for a fanout exchange, reaches only the current listeners (``pubsub.py``). These are
  remote control commands, their replies, and events. A queue is transient if it disappears with its consumer.

Celery addresses queues by name. A publisher that names an exchange finds its queues through bindings that all processes
share (``bindings.py``).

Celery does not notice a lost connection. The tq client finds another broker, repeats the unanswered requests and
resumes claiming. Celery gets an error only if that takes longer than the client's timeout.
"""

import os
import sys
import uuid
from collections import deque
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.utils.url import as_url
lazy from celery.signals import worker_init
lazy from celery.worker import strategy

from tq.client.clock import SteadyClock
from tq.client.operations.outbox import current_outbox
from tq.client.specs import TaskSpec
from tq.client.sync_client import Client
from tq.contrib.celery_clients import create_client, get_client, redact_url
from tq.contrib.celery_transport.bindings import Bindings
from tq.contrib.celery_transport.channel import Channel
from tq.contrib.celery_transport.consumer import Delivery
from tq.contrib.celery_transport.continuations import exempt_continuations
from tq.contrib.celery_transport.delivery_queue import Inbox
from tq.contrib.celery_transport.messages import build_task_spec, decode_message
from tq.contrib.celery_transport.pubsub import Publisher, Subscriber, TransientMessage
from tq.contrib.celery_transport.queues import DECLARED_QUEUES, DURABLE_QUEUE
from tq.contrib.celery_transport.worker_hooks import is_in_task
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, TqError
lazy from tq.contrib.celery_transport import scheduled_runs
lazy from tq.contrib.celery_transport.request import create_request_cls
lazy from tq.version import VERSION

__all__ = ["Channel", "Transport"]

WAKEUP_INTERVAL_S: Final = 1.0
"""How often the event loop wakes at least. A loop in a thread, as in users' tests, notices a stop request only then."""
DELETED_QUEUES_MAX: Final = 100
PUBLIC_OPTIONS: Final = frozenset(["ca_file", "insecure", "priorities", "timeout"])
"""The transport options that contain no secrets."""
CLOCK: Final = SteadyClock()
OUTAGE_WINDOW_S: Final = 5.0
OUTAGE_CONNECT_TIMEOUT_S: Final = 1.0
"""The connection timeout within ``OUTAGE_WINDOW_S`` after the brokers failed to respond."""
_LAST_OUTAGE_S: Final[WeakKeyDictionary[Client, float]] = WeakKeyDictionary()
"""The monotonic time at which each client last found the brokers unavailable."""
_STATE: Final = virtual.BrokerState()
"""The exchanges and bindings that this process has declared on any connection."""


def _do_nothing() -> None:
    """Do nothing. A timer calls this function only to wake the event loop."""


def _build_url(connection: Any) -> str:
    """Return one URL with all brokers.

    kombu tries several URLs one at a time and splits each into its parts, but tq's client needs all of them.
    """
    if connection.alt:  # Several URLs were configured, and `alt` lists all of them.
        return ";".join(connection.alt)
    if "://" in connection.hostname:  # kombu has left the whole URL in `hostname` for the transport to parse.
        return str(connection.hostname)
    return str(
        as_url(connection.transport_cls, connection.hostname, connection.port, connection.userid, connection.password)
    )


class Transport(virtual.Transport):
    """A kombu connection to a tq cluster.

    Attributes:
        inbox: The deliveries and errors for ``drain_events``, each with its channel.
        subscribers: The transient queues, by name.
        deleted_queues: The latest transient queues that were closed. kombu deletes them again.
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
        """Create the transport. ``client`` is kombu's ``Connection`` object, which holds the URL and the options."""
        super().__init__(client, **kwargs)
        options = client.transport_options
        self._url = _build_url(client)
        client.info = self._get_redacted_info  # kombu's own description of the connection would reveal the API key.
        self.priorities = options.get("priorities", "rabbitmq")
        self.state = _STATE  # All connections of this process share their declared exchanges and bindings.
        # Background threads put received tasks, broadcast messages and errors here, for ``drain_events`` to deliver.
        self.inbox: Inbox[tuple[Channel, list[Delivery] | tuple[str, bytes] | TqError]] = Inbox()
        self.subscribers: dict[str, Subscriber] = {}
        self.deleted_queues: deque[str] = deque(maxlen=DELETED_QUEUES_MAX)
        self._pid = os.getpid()
        # Valid only in the process with this pid.
        self._process_state: tuple[int, Client, Publisher, Bindings] | None = None
        self._wakeup_timer: Any = None  # The event loop's periodic timer.
        self._get_process_state()
        _prepare_worker_hooks()
        exempt_continuations()  # A task's `retry` and `replace` must bypass any transactional outbox.

    def _get_process_state(self) -> tuple[int, Client, Publisher, Bindings]:
        """Return the process ID and the objects that cannot be shared across a fork, which a child creates again.

        A server may load an app, publish a message and then fork, and Celery keeps its connections across the fork.
        """
        pid = os.getpid()
        if self._process_state is None or self._process_state[0] != pid:
            tq_client = get_client(self._url, self.client.transport_options, self.client.ssl, fail_fast=True)
            self.subscribers.clear()
            self._process_state = (
                pid,
                tq_client,
                # The publisher works on a background thread, and has its own ``Bindings`` object.
                Publisher(tq_client, partial(self._copy_to_durable_queues, tq_client, Bindings(tq_client))),
                Bindings(tq_client),
            )
        return self._process_state

    def _copy_to_durable_queues(self, tq: Client, bindings: Bindings, message: TransientMessage) -> None:
        """Store a transient message as a task in each durable queue on its exchange, such as an event archive."""
        exchange, routing_key, data = message
        # The default exchange, whose name is empty, has no stored bindings.
        for queue in bindings.find_queues(exchange, routing_key) if exchange else ():
            tq.submit_spec(self.build_task_spec(queue, decode_message(data)))

    def submit(self, task: TaskSpec) -> None:
        """Submit a task to the tq cluster.

        If no broker is reachable, kombu reconnects next. The time of the failure is recorded so that
        ``establish_connection`` then uses a short timeout.
        """
        # This property can return different clients, so keep the one whose failure is recorded below.
        tq_client = self.tq
        try:
            tq_client.submit_spec(task)
        except BrokerUnavailable:
            _LAST_OUTAGE_S[tq_client] = CLOCK.monotonic_s()
            raise

    def build_task_spec(self, queue: str, message: dict[str, Any], *, is_id_taken: bool = False) -> TaskSpec:
        """Build the tq task for a message, with its expiry limited to the queue's TTL.

        ``is_id_taken`` means that another message already has Celery's ID, so the task gets a different one.
        """
        # A queue that this process has not declared is treated as an ordinary durable queue.
        return DECLARED_QUEUES.get(queue, DURABLE_QUEUE).apply_ttl(
            build_task_spec(queue, message, self.priorities, is_id_taken=is_id_taken)
        )

    @property
    def tq(self) -> Client:
        """The tq client to use on the current thread.

        Inside a running task, this is a client that keeps retrying while no broker is reachable. Everywhere else, such
        as in a web request, it is a client that fails quickly.
        """
        _pid, fail_fast_client, _publisher, _bindings = self._get_process_state()
        return (
            get_client(self._url, self.client.transport_options, self.client.ssl) if is_in_task() else fail_fast_client
        )

    def create_client(self) -> Client:
        """Return a new tq client with this connection's URL, options and TLS settings."""
        return create_client(self._url, self.client.transport_options, self.client.ssl)

    @property
    def publisher(self) -> Publisher:
        _pid, _client, publisher, _bindings = self._get_process_state()
        return publisher

    @property
    def bindings(self) -> Bindings:
        _pid, _client, _publisher, bindings = self._get_process_state()
        return bindings

    def _get_redacted_info(self) -> dict[str, Any]:
        """Describe the connection without secrets, because anyone who may inspect a worker can read this."""
        # This method replaces the connection's own ``info``, so the original is called through the class.
        info: dict[str, Any] = type(self.client).info(self.client)
        options = {name: value for name, value in self.client.transport_options.items() if name in PUBLIC_OPTIONS}
        info.update(hostname=redact_url(self._url), userid=None, password=None, alternates=[], ssl=bool(info["ssl"]))
        info["transport_options"] = options
        return info

    def driver_version(self) -> str:

        return VERSION

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._url if include_password else redact_url(self._url, mask)

    def establish_connection(self) -> Transport:
        """Check that a broker responds, or raise BrokerUnavailable. kombu calls this to open the connection.

        The check is skipped inside a transactional outbox block. Tasks are then written to the application's database,
        which must work without a broker.

        kombu makes several connection attempts. After a recent failure the timeout is shortened, so that only the first
        attempt waits for the full ``connect_timeout``. Inside a task, every attempt uses the client's default timeout.
        """
        if current_outbox() is not None:
            return self
        tq_client = self.tq
        wait_s = None if is_in_task() else (self.client.connect_timeout or None)
        has_failed_recently = CLOCK.monotonic_s() - _LAST_OUTAGE_S.get(tq_client, -OUTAGE_WINDOW_S) < OUTAGE_WINDOW_S
        if wait_s is not None and has_failed_recently:
            wait_s = min(wait_s, OUTAGE_CONNECT_TIMEOUT_S)
        try:
            tq_client.publish([], timeout=wait_s)  # Publishing no messages serves as a ping.
        except BrokerUnavailable:
            _LAST_OUTAGE_S[tq_client] = CLOCK.monotonic_s()
            raise
        return self

    def create_channel(self, connection: Transport) -> Channel:
        channel = Channel(connection)
        self.channels.append(channel)
        return channel

    def close_connection(self, connection: Transport) -> None:
        """Close the connection, except in a forked child, where it still belongs to the parent."""
        if self._pid == os.getpid():
            for channel in list(self.channels):
                channel.close()
            for name in list(self.subscribers):
                self.unsubscribe(name)
            self.publisher.close()
            self.inbox.close()

    def get_subscriber(self, name: str) -> Subscriber:
        """Return the subscriber that receives the messages of the transient queue ``name``, creating it if necessary.

        A new subscriber listens on the default exchange (``""``), with the queue's name as the routing key.
        """
        if name not in self.subscribers:
            self.subscribers[name] = Subscriber(self.tq, name, uuid.uuid4(), {("", name): None})
        return self.subscribers[name]

    def unsubscribe(self, name: str) -> bool:
        """Close a transient queue and remove its bindings. Return False if this connection has no such queue."""
        subscriber = self.subscribers.pop(name, None)
        if subscriber is None:
            return False
        subscriber.close()
        self.deleted_queues.append(name)
        DECLARED_QUEUES.pop(name, None)
        self.state.queue_bindings_delete(name)
        # Each row of kombu's routing table is (routing key, pattern, queue name).
        for exchange in self.state.exchanges.values():
            exchange["table"][:] = [row for row in exchange["table"] if row[2] != name]
        return True

    # ---- receiving ---------------------------------------------------------------------------------

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Wait for the next messages that a consumer has received, and deliver them to Celery through their channel.

        Raises TimeoutError if nothing arrives within ``timeout`` seconds. If an error has stopped a consumer, that
        error is raised instead.
        """
        channel, item = self.inbox.take(timeout)
        if isinstance(item, TqError):
            raise item
        channel.deliver(item)

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Make Celery's event loop call ``on_readable`` whenever a received message is waiting in the inbox."""
        loop.add_reader(self.inbox.descriptor, self.on_readable, connection, loop)
        self._wakeup_timer = loop.call_repeatedly(WAKEUP_INTERVAL_S, _do_nothing)

    def unregister_from_event_loop(self, connection: Transport, loop: Any) -> None:
        loop.remove_reader(self.inbox.descriptor)
        if self._wakeup_timer is not None:
            self._wakeup_timer.cancel()

    def on_readable(self, connection: Transport, loop: Any) -> None:
        """Deliver the next received message to its consumer, if there is one, without blocking."""
        try:
            self.drain_events(connection, timeout=0)
        except TimeoutError:
            pass


def _prepare_worker_hooks() -> None:
    """Install the worker hooks if this process runs Celery tasks, or when it starts to. Publishers do not need them."""
    if "celery.app.trace" in sys.modules:  # Celery runs every task through this module.
        _install_worker_hooks()
    elif "celery" in sys.modules:
        worker_init.connect(_install_worker_hooks)


def _install_worker_hooks(**_signal_arguments: object) -> None:
    """Patch Celery's worker for use with tq.

    Every task gets tq's extension of Celery's ``Request`` class, even if it declares its own class. That lets tq find a
    running task in order to stop it. Scheduled runs are also reported to Sentry and OpenTelemetry.
    """
    strategy.create_request_cls = create_request_cls
    scheduled_runs.install()
