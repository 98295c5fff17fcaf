"""The thread executor: runs ``def`` handlers in threads, and interrupts them safely.

Each thread has an inbox and runs one attempt at a time. The event loop hands an attempt to an idle thread.

A thread is interrupted by raising ``Stopped`` in it at an arbitrary bytecode (see ``interrupt.py``). To make sure that
this affects only the intended attempt, a thread marks, under its lock, when it enters and leaves the region around a
handler:

- The worker interrupts a thread only inside that region, under the lock, and once per attempt.
- A thread that leaves the region cancels any pending interrupt, under the lock.
- The whole region is inside a ``try`` that catches ``Stopped``, so it never reaches the surrounding code.

An attempt that is cancelled before its thread enters the region does not run. A thread that was interrupted releases
tq's locks and exits, so that no later task inherits its thread-local state, such as a connection in mid-request.

While tasks are prefetched, a thread takes the next one itself. Going through the loop costs two thread switches, which
is more than many handlers take.

``trio.to_thread`` was rejected because it needs a new coroutine and a loop wakeup for each attempt. A shared inbox was
rejected because the kernel chooses which idle thread wakes, and usually picks one with cold caches.
"""

import threading
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

from tq.attempt.interrupt import cancel_interrupt, interrupt, is_committing, release_leaked_locks
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.protocol.outcomes import AttemptOutcome, build_failure
from tq.util.interrupt_safe import new_lock
from tq.util.libraries import list_hooks
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import (
    CompletionQueue,
    FinishCallback,
    RunningAttempt,
    TakeSuccessor,
    Wake,
    no_successor,
)
from tq.worker.executors.invoke import invoke
from tq.worker.process_state.threads import RAISED_KINDS, THREAD_LOCALS

THREAD: Final = "thread"


class ThreadExecutor:
    """An ``Executor`` with a pool of threads that grows on demand."""

    def __init__(self, done: FinishCallback, wake: Wake, take_successor: TakeSuccessor = no_successor) -> None:
        """Create an empty pool.

        ``done`` receives each attempt's outcome, and ``wake`` wakes the event loop to collect outcomes.
        ``take_successor`` returns the prefetched attempt, if any, that may take a finished attempt's slot.
        """
        self.completions = CompletionQueue(self._on_finished, wake)
        self._take_successor = take_successor
        self._done = done
        self._idle: list[HandlerThread] = []  # A stack, because the most recently used thread has warm caches.
        self._thread_count = 0

    def start(self, attempt: RunningAttempt) -> None:
        """Run the attempt on an idle thread, or on a new thread if none is idle.

        The pool needs no size limit, because the worker never runs more attempts than it has slots and spare threads.
        """
        if self._idle:
            thread = self._idle.pop()
        else:
            self._thread_count += 1
            thread = HandlerThread(f"tq-handler-{self._thread_count}", self.completions.put, self._take_successor)
            try:
                thread.start()
            # Running out of threads or memory fails the attempt, which is retried with backoff.
            except RuntimeError as error:
                self._done(
                    attempt, build_failure("RuntimeError", f"cannot start a thread for the handler: {error}", "")
                )
                return
        attempt.executor_handle = thread
        thread.inbox.put(attempt)

    def stop(self, attempt: RunningAttempt) -> None:
        thread: HandlerThread | None = attempt.executor_handle
        if thread is None:
            return
        if thread.ident is not None and is_committing(thread.ident):
            with suppress(RuntimeError):  # If no thread can start, the event loop waits for the commit.
                threading.Thread(target=thread.interrupt, args=[attempt], name="tq-interrupt", daemon=True).start()
                return
        thread.interrupt(attempt)

    def kill(self, attempt: RunningAttempt) -> None:
        """End the handler's waits for its step records. That is all that can be done, as threads cannot be killed."""
        attempt.context.abandon()

    def close(self) -> None:
        """Stop the idle threads. Threads that are running a handler end with the process."""
        for thread in self._idle:
            thread.inbox.put(None)
        self._idle.clear()

    def _on_finished(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
        """Report an attempt's outcome, and return its thread to the pool unless it has exited or taken a successor."""
        thread, attempt.executor_handle = attempt.executor_handle, None
        is_busy = attempt.successor is not None and attempt.successor.is_started_by_executor
        if not is_busy and not thread.is_retired:
            self._idle.append(thread)
        self._done(attempt, outcome)


class HandlerThread(threading.Thread):
    """A thread that runs attempts from its inbox until it receives None."""

    def __init__(self, name: str, on_finished: FinishCallback, take_successor: TakeSuccessor) -> None:
        super().__init__(name=name, daemon=True)
        self.inbox: SimpleQueue[RunningAttempt | None] = SimpleQueue()
        self._on_finished = on_finished
        self._take_successor = take_successor  # Returns the prefetched attempt that gets a finished attempt's slot.
        self.is_retired = False  # Whether the thread exits instead of running another attempt.
        self._lock = new_lock()  # Guards the next two attributes.
        # The attempt whose handler is running. The thread may be interrupted only while this is set.
        self._interruptible_attempt: RunningAttempt | None = None
        self._is_interrupted = False

    def run(self) -> None:
        """Run attempts from the inbox until it yields None. A prefetched successor bypasses the inbox."""
        attempt = self.inbox.get()
        while attempt is not None:
            outcome = STOPPED_OUTCOME
            try:
                if self._enter_handler(attempt):
                    outcome = invoke(attempt.handler, attempt.payload, attempt.context)
                self._leave_handler()
            except Stopped:
                # The interrupt arrived outside the handler's own code. An attempt is interrupted only once, so this
                # call is safe.
                self._leave_handler()
            if self._is_interrupted:
                release_leaked_locks()
            elif outcome.kind in RAISED_KINDS:
                THREAD_LOCALS.roll_back()  # This frees the database's locks before the next garbage collection.
            if self._is_interrupted or outcome.kind in RAISED_KINDS:  # The thread's sessions end with it.
                self.is_retired = True
                self._on_finished(attempt, outcome)
                for hooks in list_hooks():
                    hooks.end_handler_thread()
                return
            successor = self._take_successor(attempt)
            if successor is not None and successor.handler.executor == THREAD:
                # Record that this thread runs the next attempt, so that the worker does not hand it to another thread.
                successor.executor_handle, successor.is_started_by_executor = self, True
                self._on_finished(attempt, outcome)
                attempt = successor
            else:
                self._on_finished(attempt, outcome)
                attempt = self.inbox.get()

    def _enter_handler(self, attempt: RunningAttempt) -> bool:
        """Enter the interruptible region, or return False if the attempt has already been cancelled."""
        with self._lock:
            if attempt.context.cancelled:
                return False
            self._interruptible_attempt = attempt
        return True

    def _leave_handler(self) -> None:
        """Leave the interruptible region, and cancel any pending interrupt so that it cannot hit the next attempt."""
        with self._lock:
            self._interruptible_attempt = None
            if self._is_interrupted:
                assert self.ident is not None
                cancel_interrupt(self.ident)

    def interrupt(self, attempt: RunningAttempt) -> None:
        """Raise ``Stopped`` in this thread if it is still running that attempt."""
        with self._lock:
            if self._interruptible_attempt is attempt and not self._is_interrupted:
                assert self.ident is not None
                self._is_interrupted = True
                interrupt(self.ident)
