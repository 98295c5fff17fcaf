"""What both clients are made of. They differ in how they wait, so in their shells, and in ``await``.

Their verbs are methods of ``Verbs`` and ``SessionVerbs``: written, typed and explained once. Each client says
``get = verb(Verbs.get)``, which is a method with the same name, arguments, defaults and docstring that runs the verb.
Type checkers see that through ``ParamSpec``, ``help()`` through ``dress``.
"""

from __future__ import annotations

import inspect
import os
import socket
from collections.abc import Callable, Iterable, Sequence
from functools import update_wrapper
from typing import Any, NoReturn, Self, SupportsIndex

from tq import limits
from tq.client.clock import SteadyClock
from tq.client.core import ClientCore, Subscription
from tq.client.filters import EventFilters, only_of
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.middleware import Chain, ClientMiddleware
from tq.client.models import CancelRequest, TaskEvent
from tq.client.session import SessionVerbs
from tq.client.values import cleaned, for_people, pairs, text, texts, to_ms, whole
from tq.client.verbs import Verbs
from tq.dial.access import Access, Key, Pins
from tq.errors import Backpressure, TqError
from tq.protocol.addresses import Address, Addresses
from tq.protocol.event_filter import Only
from tq.world import Clock, Random, RealRandom

BROKERS_DEFAULT = f"127.0.0.1:{limits.PORT_CLIENT}"
TIMEOUT_DEFAULT = 30.0
NAME_CHARS_MAX = 256  # of a client; the rest is left off


def brokers_default() -> str:
    """Where the brokers are when nobody says it."""
    return os.environ.get("TQ_BROKERS") or BROKERS_DEFAULT


def user() -> str:
    """Whose process this is, as far as it says so itself: ``user@host``."""
    name = os.environ.get("LOGNAME") or os.environ.get("USER") or "somebody"
    return f"{name}@{socket.gethostname()}"


def dress(method: Callable[..., Any], verb: Callable[..., Any]) -> None:
    """Give ``method`` the name, the words and the signature of the verb it runs."""
    update_wrapper(method, verb)
    signature = inspect.signature(verb)
    result = str(signature.return_annotation).removeprefix("Verb[").removesuffix("]")
    method.__signature__ = signature.replace(return_annotation=result)  # type: ignore[attr-defined]


class Bound:
    """Belongs to its connection, and so to its process."""

    def __reduce_ex__(self, protocol: SupportsIndex) -> NoReturn:
        raise TypeError(
            f"{type(self).__name__} cannot be pickled or copied: it holds a connection of this process. Pass on the "
            "addresses of the brokers, and create a new client there"
        )


class ClientBase(Bound):
    """What both clients share; ``Client`` has the arguments."""

    def __init__(
        self,
        brokers: str | Iterable[str] | None = None,
        *,
        api_key: Key | None = None,
        tls: bool | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        insecure: bool = False,
        timeout: float = TIMEOUT_DEFAULT,
        reach: float | None = None,
        name: str | None = None,
        middleware: Iterable[ClientMiddleware] = (),
        clock: Clock | None = None,
        random: Random | None = None,
        pins: Pins | None = None,
    ) -> None:
        given = brokers_default() if brokers is None else brokers
        self._clock = clock or SteadyClock()
        self._random = random or RealRandom()
        self._access = Access(
            given if isinstance(given, str) else texts("brokers", given),
            api_key=api_key, tls=tls, ca_file=ca_file, insecure=insecure, pins=pins,
        )  # fmt: skip
        self._name = for_people("name", name or f"tq-python/{os.getpid()}")[:NAME_CHARS_MAX]
        self._reach_ms = None if reach is None else to_ms("reach", reach)
        self._core = self._new_core()
        chain = Chain(middleware)
        self._chain = chain if chain.sees_requests else None
        self._verbs = Verbs(self._core, self._clock, self._random, to_ms("timeout", timeout), chain)
        self._verbs.who = cleaned(user())
        if brokers is not None or os.environ.get("TQ_BROKERS"):
            self._verbs.destination = tuple(self._access.addresses)
        self._begin()

    def once(self, key: str) -> Self:
        """This client for one change, as in ``client.once("purge-2026-12-22").purge_where(...)``. Who asks
        for it again with the same key, from any process and within the brokers' memory window (a day), gets
        the first answer, and nothing is done."""
        found = object.__new__(type(self))
        vars(found).update(vars(self), _verbs=self._verbs.once(key))
        return found

    def new_ids(self, count: int) -> list[str]:
        """For tasks that are to name each other before they are submitted."""
        return [to_text(id.to_bytes(limits.ID_BYTES, "big")) for id in self._verbs.ids.take(count)]

    def _new_core(self) -> ClientCore:
        return ClientCore(
            Addresses(self._access.addresses, self._access.pin), self._clock, self._random, self._name, self._reach_ms
        )

    def _begin(self) -> None:
        """Make the shell."""
        raise NotImplementedError

    @property
    def last_index(self) -> int:
        """The highest applied index that an answer named. Reads see at least this one."""
        return self._core.last_index

    @property
    def cluster_id(self) -> str | None:
        """Of the cluster this client last spoke to."""
        raw = self._core.cluster_id
        return None if raw is None else to_text(raw)

    @property
    def known_addresses(self) -> list[Address]:
        """The ``(host, port)`` pairs that this client was given, followed by those that its cluster has advertised."""
        return [*self._access.addresses, *self._access.pin.members]

    def _session(
        self,
        types: Sequence[str],
        queues: Sequence[str],
        name: str | None,
        on_cancel: Callable[[list[CancelRequest]], None] | None,
    ) -> SessionVerbs:
        if name is None:
            name = cleaned(f"{socket.gethostname()}-{os.getpid()}-{self._random.bytes(4).hex()}")
        return SessionVerbs(self._verbs, texts("types", types), texts("queues", queues), text("name", name), on_cancel)

    def _known_session(self, id: TaskId) -> SessionVerbs:
        verbs = SessionVerbs(self._verbs, (), (), "")
        verbs.id = to_bytes("id", id)
        return verbs


class SessionBase(Bound):
    """What a session knows without asking."""

    _verbs: SessionVerbs

    @property
    def id(self) -> str:
        return to_text(self._verbs.id)

    @property
    def name(self) -> str:
        return self._verbs.name

    @property
    def lease(self) -> float:
        """Seconds a lease lasts."""
        return self._verbs.told.lease_ms / 1000

    @property
    def heartbeat_every(self) -> float:
        """Seconds between heartbeats, as the broker wishes."""
        return self._verbs.told.heartbeat_ms / 1000

    @property
    def held(self) -> dict[str, int]:
        """What it holds: id -> fence."""
        return {to_text(task): fence for task, fence in list(self._verbs.held)}


class EventsBase(Bound):
    """Between the core and who reads the events: what was not read yet, so many at most."""

    _is_closed = True  # until it is made

    def __init__(
        self,
        id: TaskId | None,
        after: tuple[int, int] | None,
        put: Callable[[list[Any] | TqError], None],
        count: Callable[[], int],
        only: EventFilters,
    ) -> None:
        """put: keep a row, or the reason why no more will come. count: how many are kept."""
        raw = None if id is None else to_bytes("id", id)
        if after is not None:
            ((index, ordinal),) = pairs("after", [after], "the position of an event, (index, ordinal)")
            after = whole("after", index), whole("after", ordinal)
        wanted = only_of(only)
        self._subscription = Subscription(raw, after, _bounded(put, count, wanted), only=wanted)
        self._is_closed = False

    @property
    def complete(self) -> bool:
        """False once events may be missing (the broker keeps a bounded number for those who return)."""
        return self._subscription.complete

    @property
    def closed(self) -> bool:
        """No more will come; an iteration that ended by its time-out may be begun again."""
        return self._is_closed

    @staticmethod
    def _event(row: list[Any] | TqError) -> TaskEvent:
        if isinstance(row, TqError):
            raise row
        return TaskEvent.of(row)


def _bounded(
    put: Callable[[list[Any] | TqError], None], count: Callable[[], int], only: Only | None
) -> Callable[[list[list[Any]] | TqError], None]:
    """What the core calls. It does not know who reads: that one may be dropped."""
    is_full = False

    def sink(rows: list[list[Any]] | TqError) -> None:
        nonlocal is_full
        if is_full:
            return
        if only is not None and not isinstance(rows, TqError):
            rows = [row for row in rows if only.takes_row(row)]
        if isinstance(rows, TqError):
            put(rows)
        elif count() + len(rows) > 2 * limits.SUBSCRIBER_EVENTS_MAX:
            is_full = True
            put(Backpressure("events arrived faster than they were read; continue with after="))
        else:
            for row in rows:
                put(row)

    return sink
