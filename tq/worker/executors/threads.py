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

from tq.protocol.outcomes import Said, failed
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import Done, Follow, Job, nobody
from tq.worker.attempts.completions import Ended, Wake
from tq.worker.attempts.outcomes import SAID_STOPPED
from tq.worker.executors.interrupt import interrupt, take_back
from tq.worker.executors.invoke import call

THREAD: Final = "thread"


class Threads:
    """An executor."""

    def __init__(self, done: Done, wake: Wake, follow: Follow = nobody) -> None:
        self.ended = Ended(self._over, wake)
        self._follow = follow
        self._done = done
        self._idle: list[HandlerThread] = []  # the last one used is the warmest
        self._count = 0

    def start(self, job: Job) -> None:
        """There are as many threads as jobs ran at once; the core bounds those."""
        if self._idle:
            thread = self._idle.pop()
        else:
            self._count += 1
            thread = HandlerThread(f"tq-handler-{self._count}", self.ended.put, self._follow)
            try:
                thread.start()
            except RuntimeError as error:  # too many, or no memory: like any failure of the attempt, with its backoff
                self._done(job, failed("RuntimeError", f"cannot start a thread for the handler: {error}", ""))
                return
        job.handle = thread
        thread.inbox.put(job)

    def stop(self, job: Job) -> None:
        thread: HandlerThread | None = job.handle
        if thread is not None:
            thread.interrupt(job)

    def kill(self, job: Job) -> None:
        """A thread cannot be killed."""

    def close(self) -> None:
        """Idle threads end; those that run a handler die with the process."""
        for thread in self._idle:
            thread.inbox.put(None)
        self._idle.clear()

    def _over(self, job: Job, said: Said) -> None:
        thread, job.handle = job.handle, None
        if job.following is None or not job.following.is_begun:
            self._idle.append(thread)
        self._done(job, said)


class HandlerThread(threading.Thread):
    def __init__(self, name: str, put: Done, follow: Follow) -> None:
        super().__init__(name=name, daemon=True)
        self.inbox: SimpleQueue[Job | None] = SimpleQueue()
        self._put = put
        self._follow = follow
        self._lock = threading.Lock()  # of the next two
        self._inside: Job | None = None  # the region around its handler
        self._is_interrupted = False

    def run(self) -> None:
        job = self.inbox.get()
        while job is not None:
            said = SAID_STOPPED
            try:
                if self._enter(job):
                    said = call(job.handler, job.payload, job.context)
                self._leave()
            except Stopped:
                self._leave()  # it came between the handler and the end of the region; a second one does not
            following = self._follow(job)
            if following is not None and following.handler.executor == THREAD:
                following.handle, following.is_begun = self, True
                self._put(job, said)
                job = following
            else:
                self._put(job, said)
                job = self.inbox.get()

    def _enter(self, job: Job) -> bool:
        with self._lock:
            if job.context.cancelled:
                return False
            self._inside = job
        return True

    def _leave(self) -> None:
        with self._lock:
            self._inside = None
            if self._is_interrupted:
                assert self.ident is not None
                take_back(self.ident)
                self._is_interrupted = False

    def interrupt(self, job: Job) -> None:
        """From the loop: raise Stopped in the handler of ``job``, if it is still that one."""
        with self._lock:
            if self._inside is job and not self._is_interrupted:
                assert self.ident is not None
                self._is_interrupted = True
                interrupt(self.ident)
