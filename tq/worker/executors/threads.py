"""Plain handlers in threads, and how a thread is stopped that cannot be killed.

Theory. Each thread has an inbox and runs one job at a time; the loop hands a job to a thread that is idle.

A thread is interrupted by Stopped, raised in it at any bytecode (see ``interrupt``). So that it hits nothing but the
job it is meant for, a thread says under its lock when it enters and leaves the region around a handler:
- the loop interrupts only within the region, under the lock, once a job;
- who leaves takes back, under the lock, what was set and not raised yet;
- all code of the region stands in a ``try`` that expects Stopped, so it never reaches the code around.
A job that is cancelled before its thread enters is not run.

While there are tasks at hand a thread goes on with the next one by itself: the way over the loop costs two switches of
threads, more than many handlers do.

Rejected: to_thread of trio (a new coroutine and a wake-up of the loop for each job); one inbox for all threads (the
order in which idle threads wake is the kernel's, and each wake-up finds a cold one).
"""

from __future__ import annotations

import threading
from queue import SimpleQueue
from typing import Final

from tq.protocol.outcomes import AttemptOutcome, build_failure
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt, TakeSuccessor, no_successor
from tq.worker.attempts.completions import CompletionQueue, Wake
from tq.worker.attempts.outcomes import STOPPED_OUTCOME
from tq.worker.executors.interrupt import cancel_interrupt, interrupt
from tq.worker.executors.invoke import invoke

THREAD: Final = "thread"


class ThreadExecutor:
    """An executor."""

    def __init__(self, done: FinishCallback, wake: Wake, follow: TakeSuccessor = no_successor) -> None:
        self.completions = CompletionQueue(self._on_finished, wake)
        self._take_successor = follow
        self._done = done
        self._idle: list[HandlerThread] = []  # the last one used is the warmest
        self._thread_count = 0

    def start(self, job: RunningAttempt) -> None:
        """There are as many threads as jobs ran at once; the core bounds those."""
        if self._idle:
            thread = self._idle.pop()
        else:
            self._thread_count += 1
            thread = HandlerThread(f"tq-handler-{self._thread_count}", self.completions.put, self._take_successor)
            try:
                thread.start()
            except RuntimeError as error:  # too many, or no memory: like any failure of the attempt, with its backoff
                self._done(job, build_failure("RuntimeError", f"cannot start a thread for the handler: {error}", ""))
                return
        job.executor_handle = thread
        thread.inbox.put(job)

    def stop(self, job: RunningAttempt) -> None:
        thread: HandlerThread | None = job.executor_handle
        if thread is not None:
            thread.interrupt(job)

    def kill(self, job: RunningAttempt) -> None:
        """A thread cannot be killed."""

    def close(self) -> None:
        """Idle threads end; those that run a handler die with the process."""
        for thread in self._idle:
            thread.inbox.put(None)
        self._idle.clear()

    def _on_finished(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        thread, job.executor_handle = job.executor_handle, None
        if job.successor is None or not job.successor.is_started_by_executor:
            self._idle.append(thread)
        self._done(job, said)


class HandlerThread(threading.Thread):
    def __init__(self, name: str, put: FinishCallback, follow: TakeSuccessor) -> None:
        super().__init__(name=name, daemon=True)
        self.inbox: SimpleQueue[RunningAttempt | None] = SimpleQueue()
        self._on_finished = put
        self._take_successor = follow
        self._lock = threading.Lock()  # of the next two
        self._interruptible_attempt: RunningAttempt | None = None  # the region around its handler
        self._is_interrupted = False

    def run(self) -> None:
        job = self.inbox.get()
        while job is not None:
            said = STOPPED_OUTCOME
            try:
                if self._enter_handler(job):
                    said = invoke(job.handler, job.payload, job.context)
                self._leave_handler()
            except Stopped:
                self._leave_handler()  # it came between the handler and the end of the region; a second one does not
            following = self._take_successor(job)
            if following is not None and following.handler.executor == THREAD:
                following.executor_handle, following.is_started_by_executor = self, True
                self._on_finished(job, said)
                job = following
            else:
                self._on_finished(job, said)
                job = self.inbox.get()

    def _enter_handler(self, job: RunningAttempt) -> bool:
        with self._lock:
            if job.context.cancelled:
                return False
            self._interruptible_attempt = job
        return True

    def _leave_handler(self) -> None:
        with self._lock:
            self._interruptible_attempt = None
            if self._is_interrupted:
                assert self.ident is not None
                cancel_interrupt(self.ident)
                self._is_interrupted = False

    def interrupt(self, job: RunningAttempt) -> None:
        """From the loop: raise Stopped in the handler of ``job``, if it is still that one."""
        with self._lock:
            if self._interruptible_attempt is job and not self._is_interrupted:
                assert self.ident is not None
                self._is_interrupted = True
                interrupt(self.ident)
