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
from tq.client.core import (
    Call,
    ClientCore,
    Close,
    Connect,
    RequestFactory,
    Subscription,
    Wait,
    client_closed_error,
    has_grants,
)
from tq.client.effects import Effect, Operation, SendRequest, StartRequest, T
from tq.client.fork_safety import register_for_fork
from tq.client.io.fast_path import LOAN_IDLE_MS, READ_EVENTS, ConnectionLoan
from tq.client.io.runner import Runner
from tq.client.io.stream import READ_BYTES, SocketStream
from tq.errors import BrokerUnavailable, InvalidState, TqError
from tq.net.connect import connect_steps, describe_error, resolve, run_blocking
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import Address
from tq.system import Clock

CALLER_POLL_MS = 1_000
LOAN_COOLDOWN_MS = 100  # after a call that could not go alone to its end, none does for so long
POLL_MS_MAX = 60_000
CLOSE_TIMEOUT_S = 5.0  # more than the thread needs, unless it waits for a name server


class SyncDriver(Runner):
    """
    Attributes:
        lends: its connection, to callers; of all shells of a process.
    """

    is_fast_path_enabled = True

    def __init__(
        self, core: ClientCore, access: ConnectionOptions, clock: Clock, new_core: Callable[[], ClientCore]
    ) -> None:
        """new_core: makes another one like ``core``, for a connection of its own."""
        self._core = core
        self._access = access
        self._clock = clock
        self._new_core = new_core
        self._stream = SocketStream(core)
        self._commands: deque[tuple[Callable[[Any], object], Any]] = deque()
        self._thread_token = deque([None])  # who takes it is the I/O thread
        self._is_thread_started = False  # or is about to, or has died of an exception at its first instruction
        self._io_thread_id = 0  # of that thread, as long as it lives
        self._close_waiters: list[threading.Lock] = []  # released when it has ended
        self._is_asleep = False
        self._is_closing = False
        self._is_stopped = False  # nobody will look at the orders any more
        self._is_forked = False
        self._reentrant_driver: SyncDriver | None = None  # for calls from the I/O thread
        self._open_wakeup_sockets()
        self._watched_descriptor: int | None = None  # besides: descriptor of the present socket
        self._is_watching_writable = False  # to write
        self._loan: ConnectionLoan | None = None  # while callers may use the connection
        self._next_loan_ms = 0  # not before
        register_for_fork(self)

    def _open_wakeup_sockets(self) -> None:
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
        if self._thread_token and not self._commands:
            self.__del__()
            self._open_wakeup_sockets()
            self._is_thread_started = False
            return
        self._is_forked = True
        if self._loan is not None:
            self._loan.revoke()

    # ---- callers -----------------------------------------------------------------------------------

    def run(self, verb: Operation[T]) -> T:
        if threading.get_ident() == self._io_thread_id and not self._is_forked:
            return self._run_reentrant(verb)
        return super().run(verb)

    def _perform(self, step: Effect, begun: list[Call]) -> Any:
        match step:
            case SendRequest(make, deadline_ms):
                while begun and begun[0].done:
                    del begun[0]  # the verb has had its answer
                call = self._core.prepare(make, deadline_ms, _new_waiter())
                left_ms = None if deadline_ms is None else deadline_ms - call.started_ms
                self._track_call(call, begun)
                if not call.done:
                    if self._try_fast_path(call, left_ms):
                        return self._await_reply(call)
                    self._post_command(self._core.begin, call)
                return self._block_for_reply(call, left_ms)
            case StartRequest(make, deadline_ms):
                return self._submit_call(self._core.prepare(make, deadline_ms, _new_waiter()), begun)
            case _:
                return super()._perform(step, begun)

    def _submit_call(self, call: Call, begun: list[Call]) -> Call:
        self._track_call(call, begun)
        if not call.done:
            self._post_command(self._core.begin, call)
        return call

    def _track_call(self, call: Call, begun: list[Call]) -> None:
        self._check_usable()
        if not self._is_thread_started:
            self._start_thread()
        begun.append(call)

    def _try_fast_path(self, call: Call, left_ms: int | None) -> bool:
        """On the connection that is lent, if it is. The I/O thread goes on with what is not done behind this."""
        loan = self._loan
        trip = None if loan is None or self._commands else loan.begin(call)
        if loan is None or trip is None:
            return False
        loan.perform(trip, LOAN_IDLE_MS if left_ms is None else max(0, min(left_ms, LOAN_IDLE_MS)))
        if not call.done:
            self._wake()
        return True

    def _start_call(self, make: RequestFactory, deadline_ms: int | None) -> Call:
        return self._submit_call(self._core.prepare(make, deadline_ms, _new_waiter()), [])

    def _await_reply(self, call: Call) -> Any:
        return self._block_for_reply(
            call, None if call.deadline_ms is None else call.deadline_ms - self._clock.monotonic_ms()
        )

    def _block_for_reply(self, call: Call, left_ms: int | None) -> Any:
        """Wait for it. Raises BrokerUnavailable when that time is over."""
        while not call.done:
            look_ms = CALLER_POLL_MS if left_ms is None or left_ms > CALLER_POLL_MS else max(0, left_ms)
            if call.waiter.acquire(timeout=look_ms / 1000) or call.done:
                break
            self._check_usable(call)
            gone = CALLER.cancelled
            if gone is not None and gone.is_set():
                raise CallerGone
            if self._thread_token:
                self._start_thread()
            if left_ms is not None:
                left_ms -= look_ms
                if left_ms <= 0:
                    error = self._core.timeout_error(call)
                    self._post_command(self._core.abandon, call)
                    raise error
        if call.error is not None:
            raise call.error
        return call.reply

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            if not call.done or has_grants(call):
                self._post_command(self._core.abandon, call)

    def _open_subscription(self, subscription: Subscription, deadline_ms: int) -> None:
        call = self._core.prepare_subscription(subscription, deadline_ms, _new_waiter())
        try:
            self._await_reply(self._submit_call(call, []))
        except BaseException:
            self.unsubscribe(subscription)
            raise

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        return self._submit_call(self._core.prepare_subscription(subscription, deadline_ms, _new_waiter()), [])

    def unsubscribe(self, subscription: Subscription) -> None:
        self._post_command(self._core.unsubscribe, subscription)
        if self._reentrant_driver is not None:
            self._reentrant_driver.unsubscribe(subscription)

    drop = unsubscribe

    def _pause(self, wait_ms: int) -> None:
        _new_waiter().acquire(timeout=wait_ms / 1000)
        self._check_usable()

    def _post_command(self, act: Callable[[Any], object], subject: Any) -> None:
        if self._is_forked or self._is_stopped:
            return
        self._commands.append((act, subject))
        if self._is_asleep:
            self._wake()

    def _wake(self) -> None:
        try:
            self._wake_write.send(b"\0")
        except BlockingIOError:
            return  # it has wakes enough

    def _check_usable(self, call: Call | None = None) -> None:
        """Whether there is, or can be, somebody who answers."""
        if self._is_forked:
            raise InvalidState(
                "this client was opened before a fork, so its connection belongs to the parent process. Create a new "
                "Client in the child process."
            )
        if self._is_closing:
            raise client_closed_error(call)
        if sys.is_finalizing():
            raise BrokerUnavailable(
                "the request was not sent because the interpreter is shutting down", detail={"sent": False}
            )

    def _run_reentrant(self, verb: Operation[T]) -> T:
        aside = self._reentrant_driver
        if aside is None:
            aside = self._reentrant_driver = SyncDriver(self._new_core(), self._access, self._clock, self._new_core)
        try:
            return aside.run(verb)
        finally:
            self._post_command(self._core.observe_index, aside.last_index)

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
            _thread.start_new_thread(self._run_io_thread, ())
        except RuntimeError as error:
            raise BrokerUnavailable(
                f"the request was not sent because the client cannot start its I/O thread: {error}",
                detail={"sent": False},
            ) from error
        self._is_thread_started = True

    def _run_io_thread(self) -> None:
        try:
            self._thread_token.pop()
        except IndexError:
            return
        try:
            self._io_thread_id = threading.get_ident()
            while not self._is_closing:
                self._run_commands()
                step = self._core.step()
                self._stream.flush()
                match step:
                    case Wait(until_ms):
                        self._wait_for_io(until_ms)
                    case Connect(address, within_ms):
                        self._wake_callers()
                        self._connect(address, within_ms)
                    case Close():
                        self._close_socket()
        finally:
            self._shut_down()

    def _shut_down(self) -> None:
        self._is_closing = True
        if self._loan is not None:
            self._reclaim_connection(self._loan)
        self._core.close()
        self._close_socket()
        self._is_stopped = True  # before the last look at the orders
        self._run_commands()
        self._wake_callers()
        if self._reentrant_driver is not None:
            self._reentrant_driver.close()
        self._io_thread_id = 0  # before the last look at who waits for it
        for closer in self._close_waiters:
            closer.release()

    def _run_commands(self) -> None:
        orders = self._commands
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

    def _wait_for_io(self, until_ms: int | None) -> None:
        """Until a socket can go on, an order comes, or the time is there."""
        now_ms = self._core.stepped_ms
        wait_ms = POLL_MS_MAX if until_ms is None else max(0, min(until_ms - now_ms, POLL_MS_MAX))
        if (
            self.is_fast_path_enabled
            and self._core.finished
            and now_ms >= self._next_loan_ms
            and self._core.is_idle
            and not self._stream.unsent
            and self._stream.is_plaintext
        ):
            self._lend_connection()
        elif self._stream.unsent or self._is_watching_writable or self._watched_descriptor is None:
            self._watch()
        self._is_asleep = True
        if self._commands or self._is_closing:
            wait_ms = 0
        if self._core.finished:
            self._wake_callers()  # last of all: they want the interpreter, which we now leave to them
        ready = self._poll.poll(wait_ms) if self._loan is None else self._wait_during_loan(self._loan)
        self._is_asleep = False
        for descriptor, events in ready:
            if descriptor == self._wake_descriptor:
                self._wake_read.recv(4096)
            elif events & READ_EVENTS:
                self._read()

    # ---- lending it --------------------------------------------------------------------------------

    def _lend_connection(self) -> None:
        """To callers, who then do not look at pushes: at most for LEND_MS after the last call."""
        self._unwatch()
        try:
            self._wake_write.recv(4096)
        except BlockingIOError:
            pass  # nobody was told that he goes on alone no more
        assert self._stream.socket is not None
        self._loan = ConnectionLoan(
            self._stream.socket.fileno(), self._wake_write.fileno(), self._core.index_cell, self._core.finished[-1]
        )

    def _wait_during_loan(self, loan: ConnectionLoan) -> list[tuple[int, int]]:
        """As long as callers come, and none of them needs this thread."""
        ready: list[tuple[int, int]] = []
        last = None
        while not ready and not self._commands and last is not loan.last_trip:
            last = loan.last_trip
            ready = self._poll.poll(LOAN_IDLE_MS)
        self._is_asleep = False  # before it takes time: who comes now need not wake us
        self._reclaim_connection(loan)
        return ready

    def _reclaim_connection(self, loan: ConnectionLoan) -> None:
        self._loan = None
        rest = loan.end()
        if rest is None:
            return
        self._next_loan_ms = (
            self._clock.monotonic_ms() + LOAN_COOLDOWN_MS
        )  # there are several callers, or answers take long
        if rest.written is None:
            self._core.write(rest.call)
            self._stream.abandon()
            self._core.on_connection_lost("the call was interrupted")
        else:
            self._stream.resume_write(rest.call, rest.written)
            if rest.data is not None:
                self._receive(rest.data)
        self._wake_read.send(b"\0")

    # ---- its socket --------------------------------------------------------------------------------

    def _connect(self, address: Address, within_ms: int) -> None:
        """Orders wait meanwhile, but not who closes the client."""
        self._close_socket()

        def heard() -> bool:
            self._wake_read.recv(4096)
            return self._is_closing

        try:
            steps = connect_steps(self._access, address, resolve(address))
            self._stream.open(run_blocking(steps, within_ms, (self._wake_descriptor, heard)))
        except OSError as error:
            self._core.on_connect_failed(describe_error(error))
        except TqError as error:
            self._core.on_rejected(error)

    def _read(self) -> None:
        sock = self._stream.socket
        assert sock is not None
        try:
            data = sock.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self._core.on_connection_lost(describe_error(error))
            return
        self._receive(data)

    def _receive(self, data: bytes) -> None:
        self._core.on_data(data)
        if not data:
            self._core.on_connection_lost("the broker closed the connection")

    def _watch(self) -> None:
        """Have ``_poll`` look at the present socket, for what we wait for there."""
        self._unwatch()
        sock = self._stream.socket
        if sock is not None:
            self._watched_descriptor = sock.fileno()
            self._is_watching_writable = bool(self._stream.unsent)
            self._poll.register(
                self._watched_descriptor, READ_EVENTS | select.POLLOUT if self._is_watching_writable else READ_EVENTS
            )

    def _unwatch(self) -> None:
        """Before the descriptor is closed, and may be another one's."""
        if self._watched_descriptor is not None:
            self._poll.unregister(self._watched_descriptor)
            self._watched_descriptor = None

    def _close_socket(self) -> None:
        self._unwatch()
        sock = self._stream.drop()
        if sock is not None:
            sock.close()

    # ---- the end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """End the calls under way and the thread. Safe to call twice, from anywhere, and in a forked child."""
        if self._is_forked:
            if self._stream.socket is not None:
                self._stream.socket.close()  # the child's copy; the parent's connection goes on
            return
        self._is_closing = True
        self._wake()
        ended = _new_waiter()
        self._close_waiters.append(ended)
        if self._io_thread_id not in (0, threading.get_ident()):
            ended.acquire(timeout=CLOSE_TIMEOUT_S)


def _new_waiter() -> threading.Lock:
    """To sleep on until somebody releases it."""
    lock = threading.Lock()
    lock.acquire()
    return lock
