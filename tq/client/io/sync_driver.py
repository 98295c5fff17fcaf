"""The threads and the socket under the blocking client: moves bytes, wakes callers, decides nothing.

One thread, the *I/O thread*, has the core and the connection. A caller makes its request's bytes, hands the call over
and sleeps on a lock of its own until the call is done or its time is over. To hand over is to append to ``_orders``,
one operation of the interpreter that needs no lock. That costs two changes of thread, as much as all the rest of a
call. So while nothing is under way, the connection is lent to whoever calls alone, without a lock too
(``fast_path.py``), and taken back for the next order.

Therefore a caller may be anywhere when

- an exception is raised in it (a task's time-out, Ctrl-C): the call is in ``begun`` before anybody
  else knows of it, and who leaves gives up what stands there. Should that be interrupted too, the
  core forgets the call behind its deadline;
- a signal handler or a ``__del__`` makes a call of its own: there is nothing that the interrupted one
  could hold. A garbage collection may run such a ``__del__`` on the I/O thread itself. Its calls go by a
  second shell, with a connection of its own;
- the process forks: the child has no I/O thread, and its calls are refused, unless there was none yet.

Waits are measured by the kernel, not by the difference of two readings of a clock. They are cut into pieces of LOOK_MS:
who waits looks up whether there is somebody left to wait for.

The I/O thread sleeps in ``poll``, and says so in ``_is_asleep`` before it looks at the orders for the last time; who
hands one over looks there afterwards. So one of the two sees the other, and a busy thread costs its callers no wake.

Rejected: a lock round the core (who is interrupted while he has it waits for himself).
"""

from __future__ import annotations

import _thread
import select
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from tq.client.blocking_warning import CALLER, CallerGone
from tq.client.core import Call, ClientCore, Close, Connect, Make, Subscription, Wait, closed, has_grants
from tq.client.effects import Ask, Begin, Step, T, Verb
from tq.client.fork_safety import told_of_forks
from tq.client.io.fast_path import LEND_MS, READ_EVENTS, Loan
from tq.client.io.runner import Runner
from tq.client.io.stream import READ_BYTES, Wire
from tq.errors import BrokerUnavailable, InvalidState, TqError
from tq.net.connect import dialing, places, reason, wait_here
from tq.net.options import Access
from tq.protocol.addresses import Address
from tq.system import Clock

LOOK_MS = 1_000
REST_MS = 100  # after a call that could not go alone to its end, none does for so long
POLL_MS_MAX = 60_000
CLOSE_S = 5.0  # more than the thread needs, unless it waits for a name server


class Shell(Runner):
    """
    Attributes:
        lends: its connection, to callers; of all shells of a process.
    """

    lends = True

    def __init__(self, core: ClientCore, access: Access, clock: Clock, new_core: Callable[[], ClientCore]) -> None:
        """new_core: makes another one like ``core``, for a connection of its own."""
        self._core = core
        self._access = access
        self._clock = clock
        self._new_core = new_core
        self._wire = Wire(core)
        self._orders: deque[tuple[Callable[[Any], object], Any]] = deque()
        self._turn = deque([None])  # who takes it is the I/O thread
        self._has_begun = False  # or is about to, or has died of an exception at its first instruction
        self._ident = 0  # of that thread, as long as it lives
        self._closers: list[threading.Lock] = []  # released when it has ended
        self._is_asleep = False
        self._is_closing = False
        self._is_over = False  # nobody will look at the orders any more
        self._is_forked = False
        self._aside: Shell | None = None  # for calls from the I/O thread
        self._open_wake()
        self._watched: int | None = None  # besides: descriptor of the present socket
        self._watches_room = False  # to write
        self._loan: Loan | None = None  # while callers may use the connection
        self._lends_ms = 0  # not before
        told_of_forks(self)

    def _open_wake(self) -> None:
        self._wake_read, self._wake_write = socket.socketpair()
        self._wake_write.setblocking(False)
        self._wake_descriptor = self._wake_read.fileno()
        self._poll = select.poll()
        self._poll.register(self._wake_read, select.POLLIN)

    def __del__(self) -> None:
        """Not before: somebody may be about to write there."""
        self._wake_read.close()
        self._wake_write.close()

    def begin_anew(self) -> None:
        """In the child of a fork. Who was not used yet can be used there."""
        if self._turn and not self._orders:
            self.__del__()
            self._open_wake()
            self._has_begun = False
            return
        self._is_forked = True
        if self._loan is not None:
            self._loan.forbid()

    # ---- callers -----------------------------------------------------------------------------------

    def run(self, verb: Verb[T]) -> T:
        if threading.get_ident() == self._ident and not self._is_forked:
            return self._run_aside(verb)
        return super().run(verb)

    def _do(self, step: Step, begun: list[Call]) -> Any:
        match step:
            case Ask(make, deadline_ms):
                while begun and begun[0].done:
                    del begun[0]  # the verb has had its answer
                call = self._core.prepare(make, deadline_ms, _held_lock())
                left_ms = None if deadline_ms is None else deadline_ms - call.started_ms
                self._enter(call, begun)
                if not call.done:
                    if self._goes_alone(call, left_ms):
                        return self._await(call)
                    self._hand_over(self._core.begin, call)
                return self._reply(call, left_ms)
            case Begin(make, deadline_ms):
                return self._start(self._core.prepare(make, deadline_ms, _held_lock()), begun)
            case _:
                return super()._do(step, begun)

    def _start(self, call: Call, begun: list[Call]) -> Call:
        self._enter(call, begun)
        if not call.done:
            self._hand_over(self._core.begin, call)
        return call

    def _enter(self, call: Call, begun: list[Call]) -> None:
        self._check()
        if not self._has_begun:
            self._start_thread()
        begun.append(call)

    def _goes_alone(self, call: Call, left_ms: int | None) -> bool:
        """On the connection that is lent, if it is. The I/O thread goes on with what is not done behind this."""
        loan = self._loan
        trip = None if loan is None or self._orders else loan.begin(call)
        if loan is None or trip is None:
            return False
        loan.go(trip, LEND_MS if left_ms is None else max(0, min(left_ms, LEND_MS)))
        if not call.done:
            self._wake()
        return True

    def _begin(self, make: Make, deadline_ms: int | None) -> Call:
        return self._start(self._core.prepare(make, deadline_ms, _held_lock()), [])

    def _await(self, call: Call) -> Any:
        return self._reply(call, None if call.deadline_ms is None else call.deadline_ms - self._clock.monotonic_ms())

    def _reply(self, call: Call, left_ms: int | None) -> Any:
        """Wait for it. Raises BrokerUnavailable when that time is over."""
        while not call.done:
            look_ms = LOOK_MS if left_ms is None or left_ms > LOOK_MS else max(0, left_ms)
            if call.waiter.acquire(timeout=look_ms / 1000) or call.done:
                break
            self._check(call)
            gone = CALLER.gone
            if gone is not None and gone.is_set():
                raise CallerGone
            if self._turn:
                self._start_thread()
            if left_ms is not None:
                left_ms -= look_ms
                if left_ms <= 0:
                    error = self._core.unavailable(call)
                    self._hand_over(self._core.abandon, call)
                    raise error
        if call.error is not None:
            raise call.error
        return call.reply

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            if not call.done or has_grants(call):
                self._hand_over(self._core.abandon, call)

    def _listen(self, subscription: Subscription, deadline_ms: int) -> None:
        call = self._core.prepare_subscription(subscription, deadline_ms, _held_lock())
        try:
            self._await(self._start(call, []))
        except BaseException:
            self.unsubscribe(subscription)
            raise

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        return self._start(self._core.prepare_subscription(subscription, deadline_ms, _held_lock()), [])

    def unsubscribe(self, subscription: Subscription) -> None:
        self._hand_over(self._core.unsubscribe, subscription)
        if self._aside is not None:
            self._aside.unsubscribe(subscription)

    drop = unsubscribe

    def _pause(self, wait_ms: int) -> None:
        _held_lock().acquire(timeout=wait_ms / 1000)
        self._check()

    def _hand_over(self, act: Callable[[Any], object], subject: Any) -> None:
        if self._is_forked or self._is_over:
            return
        self._orders.append((act, subject))
        if self._is_asleep:
            self._wake()

    def _wake(self) -> None:
        try:
            self._wake_write.send(b"\0")
        except BlockingIOError:
            return  # it has wakes enough

    def _check(self, call: Call | None = None) -> None:
        """Whether there is, or can be, somebody who answers."""
        if self._is_forked:
            raise InvalidState(
                "this client was opened before a fork, so its connection belongs to the parent process. Create a new "
                "Client in the child process."
            )
        if self._is_closing:
            raise closed(call)
        if sys.is_finalizing():
            raise BrokerUnavailable(
                "the request was not sent because the interpreter is shutting down", detail={"sent": False}
            )

    def _run_aside(self, verb: Verb[T]) -> T:
        aside = self._aside
        if aside is None:
            aside = self._aside = Shell(self._new_core(), self._access, self._clock, self._new_core)
        try:
            return aside.run(verb)
        finally:
            self._hand_over(self._core.saw, aside.last_index)

    @property
    def last_index(self) -> int:
        return self._core.last_index

    # ---- the I/O thread ----------------------------------------------------------------------------

    def _start_thread(self) -> None:
        """One too many ends at once: who is interrupted here, or by somebody who is
        here, does not know whether it has begun.

        CPython up to 3.12 may raise in a new thread what was meant for its starter. ``Thread.start``
        waits for ever then, and where a signal handler has interrupted another start. So who waits for an
        answer looks whether the turn was taken.
        """
        try:
            _thread.start_new_thread(self._loop, ())
        except RuntimeError as error:
            raise BrokerUnavailable(
                f"the request was not sent because the client cannot start its I/O thread: {error}",
                detail={"sent": False},
            ) from error
        self._has_begun = True

    def _loop(self) -> None:
        try:
            self._turn.pop()
        except IndexError:
            return
        try:
            self._ident = threading.get_ident()
            while not self._is_closing:
                self._take_orders()
                step = self._core.step()
                self._wire.flush()
                match step:
                    case Wait(until_ms):
                        self._wait(until_ms)
                    case Connect(address, within_ms):
                        self._wake_callers()
                        self._connect(address, within_ms)
                    case Close():
                        self._hang_up()
        finally:
            self._end()

    def _end(self) -> None:
        self._is_closing = True
        if self._loan is not None:
            self._take_back(self._loan)
        self._core.close()
        self._hang_up()
        self._is_over = True  # before the last look at the orders
        self._take_orders()
        self._wake_callers()
        if self._aside is not None:
            self._aside.close()
        self._ident = 0  # before the last look at who waits for it
        for closer in self._closers:
            closer.release()

    def _take_orders(self) -> None:
        orders = self._orders
        while orders:
            act, subject = orders.popleft()
            act(subject)

    def _wake_callers(self) -> None:
        finished = self._core.finished
        if finished:
            for call in finished:
                if call.waiter is not None:
                    call.waiter.release()
            finished.clear()

    def _wait(self, until_ms: int | None) -> None:
        """Until a socket can go on, an order comes, or the time is there."""
        now_ms = self._core.stepped_ms
        wait_ms = POLL_MS_MAX if until_ms is None else max(0, min(until_ms - now_ms, POLL_MS_MAX))
        if (
            self.lends
            and self._core.finished
            and now_ms >= self._lends_ms
            and self._core.is_idle
            and not self._wire.unsent
            and self._wire.is_plain
        ):
            self._lend()
        elif self._wire.unsent or self._watches_room or self._watched is None:
            self._watch()
        self._is_asleep = True
        if self._orders or self._is_closing:
            wait_ms = 0
        if self._core.finished:
            self._wake_callers()  # last of all: they want the interpreter, which we now leave to them
        ready = self._poll.poll(wait_ms) if self._loan is None else self._leave_alone(self._loan)
        self._is_asleep = False
        for descriptor, events in ready:
            if descriptor == self._wake_descriptor:
                self._wake_read.recv(4096)
            elif events & READ_EVENTS:
                self._read()

    # ---- lending it --------------------------------------------------------------------------------

    def _lend(self) -> None:
        """To callers, who then do not look at pushes: at most for LEND_MS after the last call."""
        self._unwatch()
        try:
            self._wake_write.recv(4096)
        except BlockingIOError:
            pass  # nobody was told that he goes on alone no more
        assert self._wire.socket is not None
        self._loan = Loan(
            self._wire.socket.fileno(), self._wake_write.fileno(), self._core.seen, self._core.finished[-1]
        )

    def _leave_alone(self, loan: Loan) -> list[tuple[int, int]]:
        """As long as callers come, and none of them needs this thread."""
        ready: list[tuple[int, int]] = []
        last = None
        while not ready and not self._orders and last is not loan.last:
            last = loan.last
            ready = self._poll.poll(LEND_MS)
        self._is_asleep = False  # before it takes time: who comes now need not wake us
        self._take_back(loan)
        return ready

    def _take_back(self, loan: Loan) -> None:
        self._loan = None
        rest = loan.end()
        if rest is None:
            return
        self._lends_ms = self._clock.monotonic_ms() + REST_MS  # there are several callers, or answers take long
        if rest.written is None:
            self._core.write(rest.call)
            self._wire.forsake()
            self._core.lost("the call was interrupted")
        else:
            self._wire.go_on(rest.call, rest.written)
            if rest.data is not None:
                self._receive(rest.data)
        self._wake_read.send(b"\0")

    # ---- its socket --------------------------------------------------------------------------------

    def _connect(self, address: Address, within_ms: int) -> None:
        """Orders wait meanwhile, but not who closes the client."""
        self._hang_up()

        def heard() -> bool:
            self._wake_read.recv(4096)
            return self._is_closing

        try:
            steps = dialing(self._access, address, places(address))
            self._wire.open(wait_here(steps, within_ms, (self._wake_descriptor, heard)))
        except OSError as error:
            self._core.connect_failed(reason(error))
        except TqError as error:
            self._core.refused(error)

    def _read(self) -> None:
        sock = self._wire.socket
        assert sock is not None
        try:
            data = sock.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self._core.lost(reason(error))
            return
        self._receive(data)

    def _receive(self, data: bytes) -> None:
        self._core.received(data)
        if not data:
            self._core.lost("the broker closed the connection")

    def _watch(self) -> None:
        """Have ``_poll`` look at the present socket, for what we wait for there."""
        self._unwatch()
        sock = self._wire.socket
        if sock is not None:
            self._watched = sock.fileno()
            self._watches_room = bool(self._wire.unsent)
            self._poll.register(self._watched, READ_EVENTS | select.POLLOUT if self._watches_room else READ_EVENTS)

    def _unwatch(self) -> None:
        """Before the descriptor is closed, and may be another one's."""
        if self._watched is not None:
            self._poll.unregister(self._watched)
            self._watched = None

    def _hang_up(self) -> None:
        self._unwatch()
        sock = self._wire.drop()
        if sock is not None:
            sock.close()

    # ---- the end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """End the calls under way and the thread. Safe to call twice, from anywhere, and in a forked child."""
        if self._is_forked:
            if self._wire.socket is not None:
                self._wire.socket.close()  # the child's copy; the parent's connection goes on
            return
        self._is_closing = True
        self._wake()
        ended = _held_lock()
        self._closers.append(ended)
        if self._ident not in (0, threading.get_ident()):
            ended.acquire(timeout=CLOSE_S)


def _held_lock() -> threading.Lock:
    """To sleep on until somebody releases it."""
    lock = threading.Lock()
    lock.acquire()
    return lock
