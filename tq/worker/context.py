"""What a handler may know of its task and of its attempt, and ``current()``, which finds it from anywhere below it.

``current()`` goes by a context variable, which the frame round the handler sets in a context of the job's own
(see ``frame``): so it is right in threads, child processes, trio and asyncio, in the tasks a handler starts there, and
in what it runs by ``to_thread`` of trio, asyncio or anyio. A bare ``threading.Thread`` begins with an empty context.
"""

from __future__ import annotations

import math
import threading
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, Protocol

from tq import limits
from tq.errors import InvalidRequest, InvalidState, NotInHandler, TqError
from tq.protocol.outcomes import sound
from tq.words import CRON_TIME_HEADER, FAIL, STEP_HEADER
from tq.worker.attempts import saving
from tq.worker.attempts.inputs import Got, Inputs, Parent
from tq.worker.attempts.logged import Logged
from tq.worker.attempts.outcomes import raised
from tq.worker.attempts.own_group import OwnGroup
from tq.worker.handlers import GivesUp
from tq.worker.process_state import forks
from tq.worker.steps.branches import STEP
from tq.worker.steps.memory import Memory
from tq.worker.steps.writing import Kept, Row, old_cluster

Saved = Callable[[TqError | None], None]
"""Told once what became of a checkpoint: None when it is durable."""

Word = tuple[float, float | None, str | None]
"""How far: done, total, note."""

Noted = tuple[str, bytes | tuple[bytes], list[bytes]]
"""What was submitted: name; key, or of one task the payload, of which that is made when it is needed; ids."""


class Aside:
    """What a handler says on the way. ``is_told``: the channel knows that there is a new word.
    ``waits``: threads that wait for a checkpoint. ``logged``: None: nothing.
    ``seen``: the errors that observers have seen, as the middleware's position and the error's name."""

    __slots__ = ("is_told", "logged", "seen", "waits", "word")

    def __init__(self) -> None:
        self.logged: Logged | None = None
        self.word: Word | None = None
        self.is_told = False
        self.seen: list[tuple[int, str]] = []
        self.waits: list[saving.Wait] = []


class Channel(Protocol):
    """The way from a handler to the broker. All of it may be called on any thread, and does not block."""

    def tell(self, context: Context) -> None:
        """Its ``word`` has changed."""
        ...

    def save(self, context: Context, number: int, data: bytes | None, done: Saved) -> None: ...

    def more(self, context: Context, number: int, cursor: bytes, got: Got, is_memory: bool = False) -> None:
        """Of the results that it takes, or of what it remembers. ``number``: names the question, as it does a
        checkpoint."""
        ...

    def remember(self, context: Context, number: int, rows: list[Row], done: Kept) -> None:
        """``number``: of the first row, over all attempts."""
        ...

    def put_aside(self, context: Context) -> None:
        """Its function is: cancel what of it still goes on in a while."""
        ...

    def now_ms(self) -> int:
        """Monotonic."""
        ...

    @property
    def patience_ms(self) -> int:
        """How long a function may do nothing but wait before it is put aside."""
        ...

    @property
    def remembers(self) -> bool:
        """All brokers can keep what tasks remember."""
        ...


class Teller(Protocol):
    def tell(self, context: Context, part: Any) -> None: ...


class Context:
    """Handed to each handler beside the payload.

    Attributes:
        id: of the task, text of a UUID.
        type, queue: of the task.
        attempt: number of this attempt, from 1; attempts that crashed or were given back are not counted.
        max_attempts: how many there may be.
        crashes: how often the task was lost with its worker before.
        fence: rises with every grant, over all tasks; check it at your own resource to refuse an older attempt.
        deadline: Unix time in seconds at which the task is given up, or None.
        headers: text to text, as submitted.
        content_type: of the payload, as submitted.
        order_key: of the task, or None. What a handler returns runs in its turn, and cannot have the same one.
        cancelled: the handler should end: its task was cancelled, timed out or is lost, or the worker quits.
        lost: another worker may have the task by now; the outcome of this attempt will be refused.
        checkpoint_data: what this attempt, or an earlier one, has kept last with ``checkpoint``; None: nothing.

    ``cancelled`` and ``lost`` are set by the worker while the handler runs; reading them is safe from any thread.
    """

    __slots__ = (
        "_aside", "_event", "attempt", "cancelled", "channel", "checkpoint_data", "codec", "content_type", "crashes", "deadline", "fence",
        "gives_up", "headers", "id_bytes", "inputs", "lost", "max_attempts", "memory", "order_key", "queue", "submitted", "teller", "type", "undone", "waits",
    )  # fmt: skip

    def __init__(
        self,
        id_bytes: bytes,
        type: str,
        queue: str,
        attempt: int,
        crashes: int,
        fence: int,
        deadline: float | None,
        headers: dict[str, str],
        checkpoint_data: bytes | None = None,
        channel: Channel | None = None,
        content_type: str = "",
        inputs: Inputs | None = None,
        order_key: str | None = None,
        max_attempts: int = limits.ATTEMPTS_DEFAULT,
        gives_up: GivesUp | None = None,
        remembered: list[Any] | None = None,
    ) -> None:
        """gives_up: of the handler. remembered: by earlier attempts, as the grant has it.
        channel: None: this is no worker (a test, say): progress goes nowhere,
        checkpoints stay here."""
        self.id_bytes = id_bytes
        self.type = type
        self.queue = queue
        self.attempt = attempt
        self.crashes = crashes
        self.fence = fence
        self.deadline = deadline
        self.headers = headers
        self.content_type = content_type
        self.cancelled = False
        self.lost = False
        self.checkpoint_data = checkpoint_data
        self.channel = channel
        self.inputs = inputs
        self.order_key = order_key
        self.max_attempts = max_attempts
        self.gives_up = gives_up
        self.codec: Any = None  # of the task, by which steps are remembered
        self.submitted: list[Noted] | None = None
        self.teller: Teller | None = None  # of its app; None: parts lead nowhere
        self.undone: list[Any] | None = None  # in an undo: the step, if it has returned; None: nobody has asked yet
        self.waits = 0  # for other tasks: calls that are under way now
        self._event: threading.Event | None = None
        self._aside: Aside | None = None
        self.memory = None if remembered is None else Memory(self, remembered)

    def __repr__(self) -> str:
        return f"<Context {self.type} {self.id} attempt {self.attempt} fence {self.fence}>"

    @property
    def scheduled_at(self) -> float | None:
        """Of a run of a schedule: the time that it is for, in Unix seconds; it may have begun later. None: no schedule
        submitted it."""
        at_ms = self.headers.get(CRON_TIME_HEADER, "")
        return int(at_ms) / 1000 if at_ms.isascii() and at_ms.isdigit() else None

    @property
    def id(self) -> str:
        return str(uuid.UUID(bytes=self.id_bytes))

    @property
    def step_id(self) -> str:
        """A UUID for what the step does that runs here: the same each time that it is tried, so other systems can tell
        by it that they have done it already. In an undo it is that of the step which it undoes, elsewhere the
        task's id."""
        step = STEP.get()
        return self.headers.get(STEP_HEADER, self.id) if step is None else str(uuid.UUID(bytes=step()))

    @property
    def is_rerun(self) -> bool:
        """The function passes steps that an earlier run has done, and does nothing new yet: what it logs now was
        logged before."""
        return self.memory is not None and self.memory.is_rerun

    def wait_cancelled(self, timeout: float) -> bool:
        """Block this thread until the handler should end, at most ``timeout`` seconds. Whether it should.

        Not for ``async def`` handlers, which are cancelled where they await.
        """
        event = self._event
        if event is None:
            event = self._event = threading.Event()
        # Set after the event can be seen, or looked at after it can be seen: one of both finds the other.
        if self.cancelled:
            return True
        event.wait(timeout)
        return self.cancelled

    def will_retry(self, error: BaseException) -> bool:
        """Whether the task runs again if this attempt ends by ``error``. Only a lost lease or a cancel can change that.

        For middleware that reports what nobody will mend by itself.
        """
        outcome, body = raised(error, self.gives_up)
        if self.memory is not None and self.memory.waits.aside is not None:
            return True
        is_inherited = self.memory is not None and self.memory.waits.is_from_waits(error)
        return outcome != FAIL or not (body[1] or is_inherited or is_last(self))

    @property
    def parents(self) -> tuple[Parent, ...]:
        """The tasks that this one depends on and takes from, each with its result or its error: a result that is an
        argument, too, and the error that an ``on_failure`` is there for."""
        return () if self.inputs is None else self.inputs.parents()

    @property
    def group(self) -> OwnGroup:
        """The group that the task is in: ``current().group.submit(count.task(path))``
        adds to it, also when it is closed."""
        return OwnGroup((self.id_bytes, self.fence))

    def wait_by(self, event: Any) -> None:
        """The worker's side, where time is not the machine's: wait on ``event``, which plays a ``threading.Event``."""
        self._event = event

    def progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        """Say how far the task is: ``done`` of ``total``, in whatever unit, and a few words.

        It costs little, so say it as often as you like: a few times a second the last word goes to the broker, which
        shows it with the task while it runs. It is not stored; a word may be lost. A note is cut at 256 characters, and
        what is no character in it (half of a surrogate pair, as in the name of a file that is no UTF-8) becomes "?".
        Any thread may call this.

        Raises:
            InvalidRequest: a number is negative, above 2**53, or none.
        """
        self.aside.word = (
            _number("done", done),
            None if total is None else _number("total", total),
            None if note is None else sound(str(note)[: limits.PROGRESS_NOTE_CHARS_MAX]),
        )
        if self.channel is not None and not forks.is_copy():
            self.channel.tell(self)

    def stream(self, part: Any) -> None:
        """Hand ``part`` of the result to those who listen at the moment (``handle.stream()``): the words of a language
        model, say. Any value that a task may return.

        It never waits, and nothing is stored: a part may be lost. Outside of a worker it leads nowhere. Any thread may
        call this.

        Raises:
            InvalidRequest: it cannot be carried. PayloadTooLarge: it has more than 4 MiB.
        """
        if self.teller is not None and not forks.is_copy():
            self.teller.tell(self, part)

    def checkpoint(self, data: bytes | None) -> None:
        """Keep ``data``, at most 64 KiB, for the next attempt at this task, should
        there be one; None: nothing any more.

        Blocks until it is durable. The next attempt, after a failure, a crash, a snooze or a change of leader, finds it
        in ``checkpoint_data``; when the task has ended it is dropped. For handlers that run in a thread or a process;
        ``async def`` ones await ``acheckpoint``.

        Raises:
            PayloadTooLarge, InvalidRequest: it cannot be kept.
            StaleFence: the attempt is over; another one may run.
        """
        saving.save(self, data)

    def acheckpoint(self, data: bytes | None) -> Awaitable[None]:
        """``checkpoint`` to be awaited, on trio and asyncio. If the await is cancelled, it may be kept or not."""
        return saving.asave(self, data)

    def has_submitted(self, noted: Noted) -> None:
        """For the case that the function has a step later: then its next run must not submit that again."""
        with _MAKING:
            if self.submitted is None:
                self.submitted = []
            if len(self.submitted) <= limits.MEMORY_ROWS_MAX:  # one above the bound, which the first step will meet
                self.submitted.append(noted)

    def take_submitted(self) -> list[Noted]:
        with _MAKING:
            submitted, self.submitted = self.submitted, None
            return submitted or []

    def remembering(self) -> Memory:
        """What the task remembers; made when the first step asks for it. Raises Snooze: no broker keeps it yet."""
        if self.memory is not None:
            return self.memory
        with _MAKING:
            if self.memory is None:
                if self.channel is not None and not self.channel.remembers:
                    raise old_cluster()
                self.memory = Memory(self, None)
            return self.memory

    @property
    def aside(self) -> Aside:
        """Made when it is asked for: most handlers say nothing on the way."""
        if self._aside is None:
            self._aside = Aside()
        return self._aside

    @property
    def word(self) -> Word | None:
        """Of progress, the last one."""
        return None if self._aside is None else self._aside.word

    @property
    def logged(self) -> Logged | None:
        return None if self._aside is None else self._aside.logged

    def cancel(self, *, lost: bool = False) -> None:
        """The worker's side: tell the handler."""
        if lost:
            self.lost = True
        self.cancelled = True
        event = self._event
        if event is not None:
            event.set()
        if self._aside is not None:
            for wait in list(self._aside.waits):
                wait.wake()


_MAKING: Final = threading.Lock()


def is_last(context: Context) -> bool:
    """No attempt is left after this one. One whose function came further than those before it counts as the first."""
    attempt = 1 if context.memory is not None and context.memory.is_further else context.attempt
    return attempt >= context.max_attempts


def _number(field: str, value: Any) -> float:
    """Raises InvalidRequest."""
    if value.__class__ is not int and value.__class__ is not float:
        try:
            value = float(value)
        except (TypeError, ValueError, OverflowError) as error:
            raise InvalidRequest.of(field, value, "must be a number") from error
    if not 0 <= value <= limits.PROGRESS_NUMBER_MAX or math.isnan(value):
        raise InvalidRequest.of(field, value, f"must be 0 to {limits.PROGRESS_NUMBER_MAX}")
    return value  # type: ignore[no-any-return]


CURRENT: Final[ContextVar[Context]] = ContextVar("tq_current")
"""Set by the frame round each handler, and by nobody else."""


@contextmanager
def waiting(endless_for: bytes | None = None) -> Iterator[None]:
    """Round a wait for other tasks, in a handler or anywhere else. Raises InvalidState for one without end for the task
    whose handler waits."""
    context = CURRENT.get(None)
    if context is None:
        yield
        return
    if endless_for == context.id_bytes:
        raise InvalidState(
            "the handler waits for its own task, which cannot end before: a submit with the unique or idempotency key of "
            "the task that runs answers with that task"
        )
    context.waits += 1
    try:
        yield
    finally:
        context.waits -= 1


_workers: Final[list[Callable[[], bool]]] = []


@contextmanager
def working(is_meant: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Round a worker: steps where no handler runs are refused meanwhile. is_meant: asked at each, if the process has
    other things to do, as a test has."""
    _workers.append(is_meant)
    try:
        yield
    finally:
        _workers.remove(is_meant)


def is_worker() -> bool:
    return any(is_meant() for is_meant in tuple(_workers))


def current() -> Context:
    """The context of the handler that runs here.

    Raises:
        NotInHandler: none does.
    """
    context = CURRENT.get(None)
    if context is None:
        raise NotInHandler(
            "current() was called where no handler runs: it works within a handler, and in what a handler calls, "
            "awaits or hands to to_thread(). A threading.Thread of your own begins without: hand it the context."
        )
    return context
