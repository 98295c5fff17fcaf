"""The client for threads: each verb returns when it is answered, or raises a ``TqError``.

``verbs.py`` and ``session.py`` have the verbs with their words, ``core`` decides, ``shell`` has the threads. One client
may be used by many threads: their requests share one connection and do not wait for each other. Ids of tasks are UUID
text; text, 16 bytes and ``uuid.UUID`` are taken.

Times are seconds. No call waits longer than its ``timeout`` (the client's, 30 s, unless given). When that is over,
``BrokerUnavailable`` says whether the request may have been done; repeating it with the same ids is safe.
"""

from __future__ import annotations

import queue as queues_
import select
from collections.abc import Callable, Iterator, Sequence
from threading import TIMEOUT_MAX
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, Unpack

from tq.client.base import TIMEOUT_DEFAULT, ClientBase, EventsBase, SessionBase, brokers_default, dress
from tq.client.filters import EventFilters, Filters
from tq.client.ids import TaskId
from tq.client.kept import SUBMITS, keeping, outbox_here
from tq.client.loops import CALLER, EVENTS, CallerGone, runs_here, tell
from tq.client.middleware import Chain
from tq.client.models import CancelRequest, TaskEvent, TaskInfo
from tq.client.session import SessionVerbs
from tq.client.shell import Shell
from tq.client.steps import T, Verb
from tq.client.values import to_ms
from tq.client.verbs import ListOf, Pages, Verbs
from tq.errors import InvalidState, TqError

__all__ = ["TIMEOUT_DEFAULT", "Client", "Events", "Session", "brokers_default"]

P = ParamSpec("P")
V = TypeVar("V")
V_co = TypeVar("V_co", covariant=True)


LOOK_S: Final = 1.0  # between two looks whether the coroutine is gone for which a thread waits


class Runs(Generic[V_co]):
    """What runs verbs of this kind."""

    _verbs: V_co
    _chain: Chain | None
    _run: Callable[[Verb[Any]], Any]


def verb(of: Callable[Concatenate[V, P], Verb[T]]) -> Callable[Concatenate[Runs[V], P], T]:
    """The method that does a verb and returns its result."""
    name = of.__name__
    may_be_kept = name in SUBMITS

    def call(self: Runs[V], /, *args: P.args, **kwargs: P.kwargs) -> T:
        steps = of(self._verbs, *args, **kwargs)
        if may_be_kept and (outbox := outbox_here()) is not None:
            steps = keeping(steps, outbox, self._verbs)
        if self._chain is not None:
            steps = self._chain.around(name, steps)
        result: T = self._run(steps)
        return result

    dress(call, of)
    return call


class Client(ClientBase, Runs[Verbs]):
    """A connection to a cluster, made at the first call and kept.

    Args:
        brokers: ``"host:port,host:port"`` or a list; ``TQ_BROKERS``, then ``127.0.0.1:7379`` unless given. ``tqs://``
            before one of them: all of them, and those that they name, are reached over TLS.
        api_key: who this is: a key, or the Path of the file that holds it, which is read again for each connection;
            ``TQ_API_KEY``, then ``TQ_API_KEY_FILE`` unless given.
        tls: as ``tqs://``. False: in plain text, whatever the environment says.
        ca_file: certificates of who signs for the brokers, and so TLS; ``TQ_CA_FILE`` unless given, then those that
            this machine knows.
        insecure: a key may go to other machines in plain text.
        timeout: seconds a call may take, unless it has a time-out of its own.
        reach: seconds after which calls fail when no broker can be reached at all; None: at their time-out.
        name: how this client names itself to the broker.
        middleware: see ``tq.ClientMiddleware``; the first one is outermost.
        pins: an initially empty dictionary. Clients that share it and have the same ``brokers`` stay with the cluster
            that the first of them reached. By default, each client stays with the cluster that it reached first.
    """

    def _begin(self) -> None:
        if not hasattr(select, "poll"):
            raise InvalidState(
                "Client needs select.poll, which is missing here: eventlet removes it (gevent does not), and "
                "Windows does not have it"
            )
        self._shell = Shell(self._core, self._access, self._clock, self._new_core)
        self._run = self._shell.run
        self._verbs.stops_loop = runs_here

    def close(self) -> None:
        """End calls under way and close the connection. Sessions are not closed: their leases run out."""
        self._shell.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    submit = verb(Verbs.submit)
    submit_spec = verb(Verbs.submit_spec)
    submit_many = verb(Verbs.submit_many)
    submit_groups = verb(Verbs.submit_groups)

    get = status = verb(Verbs.get)
    states = verb(Verbs.states)
    wait = verb(Verbs.wait)
    complete = verb(Verbs.complete)
    fail = verb(Verbs.fail)
    cancel = verb(Verbs.cancel)
    cancel_many = verb(Verbs.cancel_many)
    retry = verb(Verbs.retry)
    retry_many = verb(Verbs.retry_many)
    purge = verb(Verbs.purge)
    purge_many = verb(Verbs.purge_many)
    explain = verb(Verbs.explain)
    steps = verb(Verbs.steps)
    run_again = verb(Verbs.run_again)
    streamed = verb(Verbs.streamed)
    group = verb(Verbs.group)
    group_members = verb(Verbs.group_members)

    list = verb(Verbs.list)
    retry_where = verb(Verbs.retry_where)
    purge_where = verb(Verbs.purge_where)
    cancel_where = verb(Verbs.cancel_where)
    dry_run = verb(Verbs.dry_run)
    jobs = verb(Verbs.jobs)
    get_job = verb(Verbs.get_job)
    stop_job = verb(Verbs.stop_job)

    pause = verb(Verbs.pause)
    resume = verb(Verbs.resume)
    set_queue = verb(Verbs.set_queue)

    crons = verb(Verbs.crons)
    get_cron = verb(Verbs.get_cron)
    set_cron = verb(Verbs.set_cron)
    set_cron_spec = verb(Verbs.set_cron_spec)
    remove_cron = verb(Verbs.remove_cron)
    pause_cron = verb(Verbs.pause_cron)
    resume_cron = verb(Verbs.resume_cron)
    run_cron = verb(Verbs.run_cron)
    tell = verb(Verbs.tell)
    hear = verb(Verbs.hear)
    notes = verb(Verbs.notes)
    change_notes = verb(Verbs.change_notes)

    queues = verb(Verbs.queues)
    workers = verb(Verbs.workers)
    drain_worker = verb(Verbs.drain_worker)
    stats = verb(Verbs.stats)
    failures = verb(Verbs.failures)
    history = verb(Verbs.history)
    cluster_status = verb(Verbs.cluster_status)
    transfer_leadership = verb(Verbs.transfer_leadership)
    replace_node = verb(Verbs.replace_node)
    add_node = verb(Verbs.add_node)
    remove_node = verb(Verbs.remove_node)
    plan_nodes = verb(Verbs.plan_nodes)
    read_backup = verb(Verbs.read_backup)

    who_am_i = verb(Verbs.who_am_i)
    log_in = verb(Verbs.log_in)
    create_key = verb(Verbs.create_key)
    list_keys = verb(Verbs.list_keys)
    revoke_key = verb(Verbs.revoke_key)
    rotate_key = verb(Verbs.rotate_key)
    audit = verb(Verbs.audit)

    def list_all(
        self, *, limit: int | None = None, oldest_first: bool = False, **filter: Unpack[Filters]
    ) -> Iterator[TaskInfo]:
        """All tasks that meet a filter, page by page as ``list``, at most ``limit``."""
        pages = Pages(self._verbs, limit, filter, oldest_first=oldest_first)
        while pages.goes_on:
            yield from self._run(pages.take())

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: float | None = None,
        **only: Unpack[EventFilters],
    ) -> Events:
        """What happens from now on (or behind the event ``after``), of one task or of all; subscribed when this
        returns. ``queue=``, ``type=`` and ``kind=`` choose some of them.

        timeout: seconds the iterator waits for the next event before it ends; None: without end.
        """
        return Events(self._shell, self._verbs, id, after, timeout, only)

    def register_worker(
        self,
        types: Sequence[str],
        queues: Sequence[str] = ("default",),
        *,
        name: str | None = None,
        info: dict[str, Any] | None = None,
        on_cancel: Callable[[ListOf[CancelRequest]], None] | None = None,
        timeout: float | None = None,
    ) -> Session:
        """Open a worker session: the tasks of ``types`` in ``queues`` are its to claim.

        name: ``host-pid-random`` unless given. on_cancel: called on the client's own thread when tasks that this
        session holds are to stop; it must not block. Heartbeats tell the same.
        """
        verbs = self._session(types, queues, name, on_cancel)
        opening = verbs.open(info or {}, timeout)
        self._run(opening if self._chain is None else self._chain.around("register_worker", opening))
        return Session(verbs, self._chain, self._shell)

    def session(self, id: TaskId) -> Session:
        """The worker session that ``register_worker`` has opened under this id, perhaps in another process. Say its
        tasks with each heartbeat, and number its claims (``seq=``)."""
        return Session(self._known_session(id), self._chain, self._shell)


class Session(SessionBase, Runs[SessionVerbs]):
    """A worker session; see ``tq/client/session.py``. ``task`` is what ``claim`` returned, or (id, fence)."""

    def __init__(self, verbs: SessionVerbs, chain: Chain | None, shell: Shell) -> None:
        self._verbs = verbs
        self._chain = chain
        self._run = shell.run

    claim = verb(SessionVerbs.claim)
    heartbeat = verb(SessionVerbs.heartbeat)
    close = verb(SessionVerbs.close)
    progress = verb(SessionVerbs.progress)
    declare_crons = verb(SessionVerbs.declare_crons)
    checkpoint = verb(SessionVerbs.checkpoint)
    checkpoint_many = verb(SessionVerbs.checkpoint_many)

    complete = verb(SessionVerbs.complete)
    fail = verb(SessionVerbs.fail)
    release = verb(SessionVerbs.release)
    snooze = verb(SessionVerbs.snooze)
    cancelled = verb(SessionVerbs.cancelled)
    complete_many = verb(SessionVerbs.complete_many)
    fail_many = verb(SessionVerbs.fail_many)
    release_many = verb(SessionVerbs.release_many)
    snooze_many = verb(SessionVerbs.snooze_many)
    cancelled_many = verb(SessionVerbs.cancelled_many)
    report_many = verb(SessionVerbs.report_many)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.close()
        except TqError:
            if error is None:
                raise  # else the block's own error is the one to see


class Events(EventsBase):
    """Iterator over events; a context manager. It goes on over lost connections."""

    def __init__(
        self,
        shell: Shell,
        verbs: Verbs,
        id: TaskId | None,
        after: tuple[int, int] | None,
        timeout: float | None,
        only: EventFilters,
    ) -> None:
        self._rows: queues_.SimpleQueue[list[Any] | TqError] = queues_.SimpleQueue()
        self._shell = shell
        self._stops_loop = verbs.stops_loop
        self._timeout = None if timeout is None else min(max(0, to_ms("timeout", timeout) / 1000), TIMEOUT_MAX)
        super().__init__(id, after, self._rows.put, self._rows.qsize, only)
        try:
            shell.run(verbs.listen(self._subscription))
        except BaseException:
            self.close()
            raise

    def __del__(self) -> None:
        if not self._is_closed:
            self._shell.drop(self._subscription)

    def __iter__(self) -> Iterator[TaskEvent]:
        return self

    def __next__(self) -> TaskEvent:
        """The next event. StopIteration after ``timeout`` seconds without one, or when closed.

        Raises:
            Backpressure: too many events were not read. BrokerUnavailable: the client was closed.
        """
        if self._is_closed:
            raise StopIteration
        if self._rows.empty() and self._timeout != 0 and self._stops_loop():
            tell(EVENTS)
        try:
            row = self._take()
        except queues_.Empty:
            raise StopIteration from None
        if isinstance(row, TqError):
            self.close()
        return self._event(row)

    def _take(self) -> list[Any] | TqError:
        """Raises queue.Empty."""
        gone, left_s = CALLER.gone, self._timeout
        if gone is None:
            return self._rows.get(timeout=left_s)
        while True:
            look_s = LOOK_S if left_s is None else min(left_s, LOOK_S)
            try:
                return self._rows.get(timeout=look_s)
            except queues_.Empty:
                if gone.is_set():
                    raise CallerGone from None
                if left_s is not None:
                    left_s -= look_s
                    if left_s <= 0:
                        raise

    def close(self) -> None:
        """End the subscription. Safe to call twice."""
        if not self._is_closed:
            self._shell.unsubscribe(self._subscription)
            self._is_closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
