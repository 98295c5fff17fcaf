"""The asynchronous client for asyncio and trio, with its worker session and event iterator.

``client/operations/tasks.py`` and ``client/operations/session.py`` define and document the methods, ``core`` implements
the protocol logic, and ``async_shell`` runs the background tasks. Concurrent requests share one connection and do not
block each other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Sequence
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

import anyio
import anyio.abc
import anyio.lowlevel

from tq.client.base import ClientBase, EventsBase, SessionBase, dress
from tq.client.effects import T, Verb
from tq.client.filters import EventFilters, Filters
from tq.client.ids import TaskId
from tq.client.io.async_driver import AsyncShell, open_socket
from tq.client.middleware import Chain
from tq.client.models import CancelRequest, TaskEvent, TaskInfo
from tq.client.operations.outbox import SUBMITS, awaiting, keeping, outbox_here
from tq.client.operations.session import SessionVerbs
from tq.client.operations.tasks import ListOf, Pages, Verbs
from tq.client.validation import to_ms
from tq.errors import InvalidState, TqError
from tq.net.connect import Way
from tq.protocol.addresses import Address
from tq.util.event_loop import loop_here

P = ParamSpec("P")
V = TypeVar("V")
V_co = TypeVar("V_co", covariant=True)


class Runs(Generic[V_co]):
    """A base class for objects whose methods run the requests defined by ``V_co``."""

    _verbs: V_co
    _chain: Chain | None
    _run: Callable[[Verb[Any]], Coroutine[Any, Any, Any]]


def verb(of: Callable[Concatenate[V, P], Verb[T]]) -> Callable[Concatenate[Runs[V], P], Coroutine[Any, Any, T]]:
    """Wrap a request generator in a coroutine method that returns its result."""
    name = of.__name__
    may_be_kept = name in SUBMITS

    async def call(self: Runs[V], /, *args: P.args, **kwargs: P.kwargs) -> T:
        steps = of(self._verbs, *args, **kwargs)
        outbox = outbox_here() if may_be_kept else None
        if outbox is not None:
            steps = keeping(steps, outbox, self._verbs)
        if self._chain is not None:
            steps = self._chain.around(name, steps)
        result: T = await (self._run(steps) if outbox is None else awaiting(self._run, steps))
        return result

    dress(call, of)
    return call


class AsyncClient(ClientBase, Runs[Verbs]):
    """An asyncio and trio client for submitting, inspecting and managing tasks.

    It has the same constructor arguments, methods and errors as ``Client``, but you await the methods. Open it with
    ``async with`` before use. Any number of coroutines can share it, but only in the event loop that opened it. On
    trio, the task that enters the ``async with`` block must also exit it.

    Cancelling a call leaves the connection open. The request may still have been applied. It is safe to repeat a
    submission with the same task IDs.

    Example:
        ```python
        import asyncio

        from tq import AsyncClient

        async def main() -> None:
            async with AsyncClient("127.0.0.1:7379") as client:
                task = await client.submit("echo", b"hello")
                info = await client.wait(task.id, timeout=60)
                print(info.state, info.result)

        asyncio.run(main())
        ```
    """

    async def _open_socket(self, address: Address) -> Way:
        return await open_socket(address, self._access)

    def _begin(self) -> None:
        self._shell = AsyncShell(self._core, self._clock, self._open_socket)
        self._run = self._shell.run
        self._tasks: Any = None  # a task group of anyio, or what plays one

    async def close(self) -> None:
        """Close the connection. Calls in progress raise ``BrokerUnavailable``.

        This does not close worker sessions. Close them first, or their tasks stay leased until the leases expire.
        """
        self._shell.close()
        await anyio.lowlevel.checkpoint()

    async def __aenter__(self) -> Self:
        if self._tasks is not None:
            raise InvalidState("an AsyncClient can be opened only once. Create a new one.")
        if loop_here() == "asyncio":
            from tq.client.io.asyncio_host import OwnTask

            self._tasks = OwnTask()
        else:
            self._tasks = anyio.create_task_group()
        await self._tasks.__aenter__()
        await self._tasks.start(self._shell.keep)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._shell.close()
        # The error of the block is not the group's: it goes on as it is, not in an ExceptionGroup.
        await self._tasks.__aexit__(None, None, None)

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

    async def list_all(
        self, *, limit: int | None = None, oldest_first: bool = False, **filter: Unpack[Filters]
    ) -> AsyncIterator[TaskInfo]:
        """Iterate over all tasks that match a filter, fetching pages with ``list`` as needed.

        Args:
            limit: The maximum number of tasks. By default, there is no limit.
            oldest_first: List the oldest tasks first. By default, the newest come first.
            **filter: The conditions that tasks must match, such as ``queue=`` or ``state=``. See ``Filters``.

        Yields:
            Each matching task, without its payload.
        """
        pages = Pages(self._verbs, limit, filter, oldest_first=oldest_first)
        while pages.goes_on:
            for task in await self._run(pages.take()):
                yield task

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: float | None = None,
        **only: Unpack[EventFilters],
    ) -> AsyncEvents:
        """Subscribe to events, such as tasks starting, completing or failing.

        With ``async with``, the subscription lasts for the block. With ``await``, it lasts until you call ``close``. A
        plain ``async for`` subscribes on its first iteration.

        Args:
            id: Receive only this task's events. By default, you receive all events.
            after: The ``position`` of an earlier event to resume after. By default, only new events are delivered.
            timeout: Stop iterating after this many seconds without an event. By default, the iterator waits forever.
            **only: The filters ``queue``, ``type`` and ``kind``. See ``EventFilters``.

        Returns:
            An asynchronous iterator of ``TaskEvent`` objects.

        Example:
            ```python
            async with client.events(queue="mail", kind=["failed", "dead"]) as events:
                async for event in events:
                    print(event.kind, event.id)
            ```
        """
        return AsyncEvents(self._shell, self._verbs, id, after, timeout, only)

    def register_worker(
        self,
        types: Sequence[str],
        queues: Sequence[str] = ("default",),
        *,
        name: str | None = None,
        info: dict[str, Any] | None = None,
        on_cancel: Callable[[ListOf[CancelRequest]], None] | None = None,
        timeout: float | None = None,
    ) -> Opening:
        """Open a worker session, for building a custom worker. Most applications run ``tq worker`` instead.

        Args:
            types: The task types that the session can claim.
            queues: The queues to claim from. Defaults to the ``default`` queue.
            name: The worker name. Defaults to ``HOST-PID-RANDOM``.
            info: Metadata about the worker, which ``workers`` reports.
            on_cancel: A callback that receives a list of ``CancelRequest`` objects as soon as tasks held by this
                session are cancelled. It runs in the event loop and must not block. ``heartbeat`` reports the same
                requests.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            An object that opens an ``AsyncSession``. Use it with ``async with``, or await it and call ``close`` later.
        """
        verbs = self._session(types, queues, name, on_cancel)
        opening = verbs.open(info or {}, timeout)
        if self._chain is not None:
            opening = self._chain.around("register_worker", opening)
        return Opening(AsyncSession(verbs, self._chain, self._shell), opening, self._shell)

    def session(self, id: TaskId) -> AsyncSession:
        """Attach to an existing worker session, possibly from another process, without contacting the broker.

        The returned object starts without the session's state. Pass the held tasks to each ``heartbeat``, and number
        each ``claim`` with ``seq``. Its ``name`` is empty, and ``lease`` and ``heartbeat_every`` are not available.

        Args:
            id: The ``id`` of a session that ``register_worker`` opened.
        """
        return AsyncSession(self._known_session(id), self._chain, self._shell)


class AsyncSession(SessionBase, Runs[SessionVerbs]):
    """The asynchronous version of ``Session``. Open one with ``AsyncClient.register_worker``.

    The session does not send heartbeats automatically. Call ``heartbeat`` every ``heartbeat_every`` seconds to renew
    its leases. Claims and outcomes keep the session alive, but do not renew leases. If a method raises ``SessionLost``,
    open a new session.

    Example:
        ```python
        async with client.register_worker(["echo"]) as session:
            for task in await session.claim(max_n=10, wait=5):
                await session.complete(task, task.payload)
        ```
    """

    def __init__(self, verbs: SessionVerbs, chain: Chain | None, shell: AsyncShell) -> None:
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

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the session. If the block was cancelled, send the request without waiting for the response."""
        try:
            await self.close()
        except TqError:
            if error is None:
                raise  # else the block's own error is the one to see


class Opening(Awaitable[AsyncSession]):
    """A session that is opened when this is awaited or entered."""

    def __init__(self, session: AsyncSession, opening: Verb[None], shell: AsyncShell) -> None:
        self._session = session
        self._opening = opening
        self._shell = shell

    def __await__(self) -> Generator[Any, Any, AsyncSession]:
        yield from self._shell.run(self._opening).__await__()
        return self._session

    async def __aenter__(self) -> AsyncSession:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._session.__aexit__(kind, error, trace)


class AsyncEvents(EventsBase):
    """An asynchronous iterator of ``TaskEvent`` objects, returned by ``AsyncClient.events``.

    The subscription resumes automatically after a lost connection. Use it in an ``async with`` block, or call
    ``close``.
    """

    def __init__(
        self,
        shell: AsyncShell,
        verbs: Verbs,
        id: TaskId | None,
        after: tuple[int, int] | None,
        timeout: float | None,
        only: EventFilters,
    ) -> None:
        self._rows: deque[ListOf[Any] | TqError] = deque()
        super().__init__(id, after, self._keep, self._rows.__len__, only)
        self._shell = shell
        self._verbs = verbs
        self._timeout = None if timeout is None else max(0, to_ms("timeout", timeout) / 1000)
        self._is_open = False
        self._came = anyio.Event()

    def _keep(self, row: ListOf[Any] | TqError) -> None:
        self._rows.append(row)
        self._came.set()

    async def _open(self) -> Self:
        if not self._is_open:
            await self._shell.run(self._verbs.listen(self._subscription))
            self._is_open = True
        return self

    def __await__(self) -> Generator[Any, Any, Self]:
        return self._open().__await__()

    def __aiter__(self) -> AsyncIterator[TaskEvent]:
        return self

    async def __anext__(self) -> TaskEvent:
        """Return the next event. Iteration stops after ``timeout`` seconds without one, or once it is closed.

        Raises:
            Backpressure: Too many unread events accumulated. Subscribe again with ``after``.
            BrokerUnavailable: The client was closed.
        """
        if self._is_closed:
            raise StopAsyncIteration
        await self._open()
        await anyio.lowlevel.checkpoint()
        while not self._rows:
            if self._is_closed or not await self._comes():
                raise StopAsyncIteration
        row = self._rows.popleft()
        if isinstance(row, TqError):
            await self.close()
        return self._event(row)

    async def _comes(self) -> bool:
        """Wait until an item arrives or the subscription closes. Return False on timeout."""
        if self._came.is_set():
            self._came = anyio.Event()
        with anyio.move_on_after(self._timeout) as scope:
            await self._came.wait()
        return not scope.cancelled_caught

    async def close(self) -> None:
        """Close the subscription. Calling this again has no effect."""
        if not self._is_closed:
            self._is_closed = True
            self._rows.clear()
            self._came.set()
            self._shell.unsubscribe(self._subscription)

    async def __aenter__(self) -> Self:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
