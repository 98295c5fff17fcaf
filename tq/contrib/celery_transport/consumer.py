"""Takes tasks for a channel of kombu, keeps their leases, and reports what became of them.

Three threads, because each of them waits: for tasks, for answers to what was reported, and for the next heartbeat. None
of them runs users' code, so a lease lasts as long as the process: a task of ten hours is granted once. Under gevent and
eventlet they share a real thread with the tasks. There another one renews the leases as long as a task holds that.

What Celery acknowledges *early*, when a child has begun it, is not over for us. It is marked as begun, and holds its
lease until Celery is done with it. So it is seen as running, and when its worker dies it is not lost: whoever is
granted it next finds the mark, and reports it as failed instead of running it a second time, which its acknowledgement
forbids.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import attrs

from tq import limits
from tq.client.clock import SteadyClock
from tq.client.models import CancelRequest, Grant
from tq.client.operations.session import completed, id_and_fence, released
from tq.client.sync_client import Client, Session
from tq.contrib import celery_gevent
from tq.contrib.celery_transport.retry_log import RetryLog
from tq.errors import SessionLost, StaleFence, TqError, Unauthenticated
from tq.model.enums import COMPLETE
from tq.protocol import outcomes
from tq.protocol.outcomes import OutcomeItem

CLAIM_WAIT_S: Final = 30.0
RETRY_S: Final = 1.0
"""After an error, before the next try."""
CLOSE_TIMEOUT_S: Final = 10.0
"""For all that is said last."""
IDLE_CLOSE_TIMEOUT_S: Final = 1.0
"""For a good-bye of who holds nothing."""
EMPTY_QUEUE: Final = "-"
"""A queue without tasks."""
STARTED_MARKER: Final = b"begun"
"""Checkpoint of what was acknowledged before it had ended."""
REQUEUED_MARKER: Final = b"again"
"""Checkpoint of what a consumer has given back."""
WORKER_LOST_ERROR: Final = (
    "WorkerLostError", "its worker died while it ran, after it had acknowledged the task: set task_acks_late and task_reject_on_worker_lost "
    "if it may run again by itself, or run it again with `tq retry`", "",
)  # fmt: skip

log = logging.getLogger("tq.contrib.under_celery.intake")  # logging configurations use this name


def _is_transient(error: TqError) -> bool:
    """Also that a broker does not know our key any more: who is about to change its keys may have made a mistake."""
    return error.retryable or isinstance(error, Unauthenticated)


@attrs.define(eq=False)
class Delivery:
    """A task that this worker holds.

    Attributes:
        is_early: Celery acknowledges it before it has ended.
        error: (type, message, traceback) of a run that failed.
        has_ended: Celery is done with it.
    """

    session: Session
    grant: Grant
    acks_early: bool = False
    has_finished: bool = False
    error: tuple[str, str, str] | None = None
    marker: bytes | None = None  # checkpoint for whoever gets it next
    on_finished: Callable[[], None] | None = None  # it was acknowledged, and this reports its end

    def finish(self) -> None:
        """Celery says both in any order: that it acknowledges, and that it is done."""
        self.has_finished = True
        then, self.on_finished = self.on_finished, None
        if then is not None:
            then()


class TaskConsumer:
    """
    Args:
        types: of the tasks that can be run here; asked before each claim.
        put: takes what was granted, or the error that ended all of this. Called in a thread of ours.
        cancel: takes what is to be stopped; likewise.
    """

    def __init__(
        self,
        client: Client,
        new_client: Callable[[], Client],
        types: Callable[[], Sequence[str]],
        put: Callable[[list[Delivery] | TqError], None],
        cancel: Callable[[list[CancelRequest]], None],
    ) -> None:
        self._client = client
        self._create_client = new_client
        self._get_types = types
        self._deliver = put
        self._cancel = cancel
        self._changed = threading.Condition()
        self._queues: list[str] = []
        self._prefetch_limit = limits.SESSION_TASKS_MAX
        self._unacked_count = 0  # deliveries that were neither acknowledged nor given back
        self._session: Session | None = None  # that claims
        self._session_scope: tuple[list[str], list[str]] | None = None  # queues and types that it was opened for
        self._claim_seq = 1  # of its next claim
        self._is_claiming = False  # for an answer to it
        self._retired_sessions: list[Session] = []  # as long as they hold something
        self._reports: queue.SimpleQueue[tuple[Session, OutcomeItem | None, Delivery] | threading.Event] = (
            queue.SimpleQueue()
        )
        self._closed = threading.Event()
        self._close_deadline_s = 0.0  # of what is said last, once it is over
        self._recheck = threading.Event()  # whether the claim that waits is for what is wanted now
        self._clock = SteadyClock()
        self._has_claim_thread = False
        self._has_green_threads = False  # the threads
        self._last_heartbeat_s = 0.0  # when the leases were renewed
        self._threads: list[threading.Thread] = []
        self._polling_sessions: dict[str, Session] = {}  # by queue

    # ---- called by the channel ---------------------------------------------------------------------

    def set_queues(self, queues: Sequence[str]) -> None:
        """From now on. What was granted before is not touched."""
        with self._changed:
            self._queues = list(queues)
            self._changed.notify_all()
        self._recheck.set()
        if queues and not self._has_claim_thread:
            self._has_claim_thread = True
            self._start_threads(self._run_claims)

    def get(self, name: str) -> Delivery | None:
        """A task of this queue, if there is one now. What was given back before is there."""
        session = self._polling_sessions.get(name)
        if session is None:
            session = self._polling_sessions[name] = self._client.register_worker(
                list(self._get_types()), [name], on_cancel=self._cancel
            )
            self._start_threads(None)
        self._flush()
        grants = session.claim(1)
        if not grants:
            return None
        with self._changed:
            self._unacked_count += 1
        return Delivery(session, grants[0])

    def set_prefetch(self, count: int) -> None:
        """So many deliveries may be open; 0: any number."""
        with self._changed:
            self._prefetch_limit = count or limits.SESSION_TASKS_MAX
            self._changed.notify_all()

    def acknowledge(self, delivery: Delivery) -> None:
        if delivery.acks_early and not delivery.has_finished:
            delivery.marker = STARTED_MARKER
            delivery.on_finished = lambda: self.report_outcome(delivery)
            self._reports.put((delivery.session, None, delivery))
            if self._has_green_threads:  # it begins behind this, and may let nothing else run
                self._flush()
        else:
            self.report_outcome(delivery)
        self._release_slot()

    def report_outcome(self, delivery: Delivery) -> None:
        """It has run."""
        if delivery.error is None:
            self._enqueue_report(delivery, completed(delivery.grant, b"", "text/plain"))
        else:
            self._enqueue_failure(delivery, delivery.error, permanent=True)

    def requeue(self, delivery: Delivery) -> None:
        """To be granted again at once. Where it failed here, that counts as an attempt."""
        if delivery.error is None:
            delivery.marker = REQUEUED_MARKER
            self._enqueue_report(delivery, released(delivery.grant))
        else:
            self._enqueue_failure(delivery, delivery.error, permanent=False)
        self._release_slot()

    def reject(self, delivery: Delivery) -> None:
        """It is rejected for good."""
        self._enqueue_failure(
            delivery,
            delivery.error or ("Rejected", "the Celery worker rejected the task without requeuing it", ""),
            permanent=True,
        )
        self._release_slot()

    def close(self) -> None:
        """Report what was said, and give back the rest."""
        if self._closed.is_set():
            return
        with self._changed:
            self._close_deadline_s = self._clock.monotonic_s() + CLOSE_TIMEOUT_S
            self._closed.set()
            self._changed.notify_all()
        self._recheck.set()
        if self._threads:
            self._flush()
        for session in self._list_sessions():
            left_s = max(self._close_deadline_s - self._clock.monotonic_s(), IDLE_CLOSE_TIMEOUT_S)
            try:
                session.close(timeout=left_s if session.held else IDLE_CLOSE_TIMEOUT_S)
            except TqError as error:
                if session.held:
                    log.warning(
                        "tq: cannot release this worker's tasks. They will be redelivered when their leases expire: %s",
                        error,
                    )

    def _start_threads(self, work: Callable[[], None] | None) -> None:
        works = [work] if self._threads else [self._run_reports, self._run_heartbeats, work]
        start_really = None if self._threads else celery_gevent.get_native_thread_starter()
        if start_really is not None:
            self._has_green_threads = True
            start_really(self._run_native_heartbeats, ())
        for work in filter(None, works):
            thread = threading.Thread(target=work, daemon=True)
            self._threads.append(thread)
            thread.start()

    def _list_sessions(self) -> list[Session]:
        session = self._session
        return [*self._retired_sessions, *self._polling_sessions.values(), *([] if session is None else [session])]

    def _flush(self) -> None:
        """Until what was said before is reported."""
        reported = threading.Event()
        self._reports.put(reported)
        reported.wait(CLOSE_TIMEOUT_S)

    def _enqueue_report(self, delivery: Delivery, item: OutcomeItem) -> None:
        self._reports.put((delivery.session, item, delivery))

    def _enqueue_failure(self, delivery: Delivery, error: tuple[str, str, str], *, permanent: bool) -> None:
        said = outcomes.build_failure(*error, permanent=permanent, retry_after_ms=None if permanent else 0)
        self._enqueue_report(delivery, [*id_and_fence(delivery.grant), *said])

    def _release_slot(self) -> None:
        with self._changed:
            self._unacked_count -= 1
            self._changed.notify_all()

    # ---- threads -----------------------------------------------------------------------------------

    def _run_claims(self) -> None:
        turn, outage = 0, RetryLog(log, "claiming tasks")
        while (wanted := self._wait_for_capacity()) is not None:
            room, queues = wanted
            try:
                session = self._get_session(queues)
                if self._is_session_outdated():
                    continue
                turn += 1  # tq takes from the first queue first; Celery prefers none
                first = turn % len(queues)
                self._is_claiming = True
                try:
                    grants = session.claim(
                        room, CLAIM_WAIT_S, queues=[*queues[first:], *queues[:first]], seq=self._claim_seq
                    )
                finally:
                    self._is_claiming = False
            except SessionLost:
                self._session = None
                if not self._closed.is_set():
                    log.warning(
                        "tq: this worker's session expired because the broker received no heartbeat in time. Its "
                        "running tasks may also be delivered to other workers"
                    )
            except TqError as error:
                if not _is_transient(error):
                    self._deliver(error)
                    return
                outage.record_failure(error)
                self._closed.wait(RETRY_S)
            else:
                outage.record_success()
                self._claim_seq += 1
                taken = [delivery for grant in grants if self._admit(delivery := Delivery(session, grant))]
                if taken:
                    self._deliver(taken)

    def _wait_for_capacity(self) -> tuple[int, list[str]] | None:
        """How many tasks may be taken, and from where; None: it is over."""
        with self._changed:
            while not self._closed.is_set():
                room = min(self._prefetch_limit - self._unacked_count, limits.SESSION_TASKS_MAX)
                if self._queues and room > 0:
                    return room, self._queues
                self._changed.wait()
        return None

    def _get_session(self, queues: list[str]) -> Session:
        """The one that takes from there what can be run now. A change is a new one: its queues and types are fixed."""
        asked = queues, list(self._get_types())
        if self._session is None or asked != self._session_scope:
            session = self._client.register_worker(asked[1], queues, on_cancel=self._cancel)
            if self._session is not None:
                self._retired_sessions.append(self._session)
            self._session, self._session_scope, self._claim_seq = session, asked, 1
        return self._session

    def _is_session_outdated(self) -> bool:
        """Other queues or types are wanted than those of the session that claims: kombu names one
        queue after the other, and a worker may reload its modules."""
        return self._session_scope is not None and self._session_scope != (self._queues, list(self._get_types()))

    def _interrupt_claim(self) -> None:
        """One that waits is answered at once: of two claims of a session the later one counts.
        What it brings is that one's as well."""
        session = self._session
        if session is not None:
            try:
                session.claim(1, queues=[EMPTY_QUEUE], seq=self._claim_seq)
            except TqError as error:
                log.info(
                    "tq: the new queue list takes effect after the current poll, which could not be interrupted: %s",
                    error,
                )

    def _admit(self, delivery: Delivery) -> bool:
        """If it is not, it has been dealt with."""
        with self._changed:
            self._unacked_count += 1
            is_wanted = delivery.grant.spec.queue in self._queues and not self._closed.is_set()
        if delivery.grant.checkpoint == STARTED_MARKER:
            delivery.error = WORKER_LOST_ERROR
            self.reject(delivery)
        elif is_wanted:
            return True
        else:
            self.requeue(delivery)
        return False

    def _run_reports(self) -> None:
        """What was said, in order, as much at a time as has come meanwhile."""
        while not self._closed.is_set() or not self._reports.empty():
            said = [self._reports.get()]
            while not self._reports.empty() and len(said) < limits.BATCH_TASKS_MAX:
                said.append(self._reports.get())
            by_session: dict[Session, tuple[dict[bytes, Delivery], list[OutcomeItem]]] = {}
            for session, item, delivery in [one for one in said if not isinstance(one, threading.Event)]:
                marked, items = by_session.setdefault(session, ({}, []))
                if delivery.marker is not None:
                    marked[delivery.grant.raw_id] = delivery
                if item is not None:
                    items.append(item)
                    if item[2] == COMPLETE:  # nobody gets it any more
                        marked.pop(delivery.grant.raw_id, None)
            for session, (marked, items) in by_session.items():
                self._send_reports(session, [(delivery.grant, delivery.marker) for delivery in marked.values()], items)
            for one in said:
                if isinstance(one, threading.Event):
                    one.set()

    def _send_reports(
        self, session: Session, marks: list[tuple[Grant, bytes | None]], items: list[OutcomeItem]
    ) -> None:
        """Until it is heard, or it is over. To say it twice does no harm."""
        outage, pause = RetryLog(log, "reporting task outcomes"), threading.Event()
        while True:
            try:
                told = session.checkpoint_many(marks) + session.report_many(items)
            except TqError as error:
                if not _is_transient(error) or (
                    self._closed.is_set() and self._clock.monotonic_s() >= self._close_deadline_s
                ):
                    log.error("tq: cannot report the outcome of %d tasks, so they may run again: %s", len(items), error)
                    return
                outage.record_failure(error)
                pause.wait(RETRY_S)
            else:
                outage.record_success()
                for refused in told:
                    if isinstance(refused, StaleFence):
                        log.warning("tq: the broker discarded a task's outcome: %s", refused)
                return

    def _run_heartbeats(self) -> None:
        """Renew all leases, and let no claim wait for what is not wanted any more."""
        outage = RetryLog(log, "renewing leases")
        self._last_heartbeat_s = self._clock.monotonic_s()
        while not self._closed.is_set():
            self._recheck.wait(RETRY_S)
            self._recheck.clear()
            if self._is_claiming and self._is_session_outdated():
                self._interrupt_claim()
            now_s, sessions = self._clock.monotonic_s(), self._list_sessions()
            if any(now_s - self._last_heartbeat_s + RETRY_S > session.heartbeat_every for session in sessions):
                self._last_heartbeat_s = now_s
                for session in sessions:
                    self._renew(session, outage)

    def _run_native_heartbeats(self) -> None:
        """In a real thread, with a client of its own: what ``_beat`` would do if a task let it. What is
        to be cancelled, and what was lost, it will hear itself."""
        pause, client = threading.Event(), self._create_client()
        while not self._closed.is_set():
            pause.wait(RETRY_S)
            now_s, sessions = self._clock.monotonic_s(), self._list_sessions()
            if any(now_s - self._last_heartbeat_s > session.heartbeat_every for session in sessions):
                self._last_heartbeat_s = now_s
                for session in sessions:
                    with suppress(TqError):
                        client.session(session.id).heartbeat(session.held.items())
        client.close()

    def _renew(self, session: Session, outage: RetryLog) -> None:
        try:
            beat = session.heartbeat()
            outage.record_success()
            if beat.cancel:
                self._cancel(list(beat.cancel))
            if session in self._retired_sessions and not session.held:
                self._retired_sessions.remove(session)
                session.close()
        except SessionLost:
            if session in self._retired_sessions:
                self._retired_sessions.remove(session)
        except TqError as error:
            outage.record_failure(error)
