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
from tq.contrib.celery_transport.retry_log import Outage
from tq.errors import SessionLost, StaleFence, TqError, Unauthenticated
from tq.model.enums import COMPLETE
from tq.protocol import outcomes
from tq.protocol.outcomes import Item

CLAIM_WAIT: Final = 30.0
PAUSE: Final = 1.0
"""After an error, before the next try."""
CLOSE_WAIT: Final = 10.0
"""For all that is said last."""
BYE_WAIT: Final = 1.0
"""For a good-bye of who holds nothing."""
NOWHERE: Final = "-"
"""A queue without tasks."""
BEGUN: Final = b"begun"
"""Checkpoint of what was acknowledged before it had ended."""
AGAIN: Final = b"again"
"""Checkpoint of what a consumer has given back."""
LOST: Final = (
    "WorkerLostError", "its worker died while it ran, after it had acknowledged the task: set task_acks_late and task_reject_on_worker_lost "
    "if it may run again by itself, or run it again with `tq retry`", "",
)  # fmt: skip

log = logging.getLogger("tq.contrib.under_celery.intake")  # logging configurations use this name


def _passes(error: TqError) -> bool:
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
    is_early: bool = False
    has_ended: bool = False
    error: tuple[str, str, str] | None = None
    mark: bytes | None = None  # checkpoint for whoever gets it next
    then: Callable[[], None] | None = None  # it was acknowledged, and this reports its end

    def over(self) -> None:
        """Celery says both in any order: that it acknowledges, and that it is done."""
        self.has_ended = True
        then, self.then = self.then, None
        if then is not None:
            then()


class Intake:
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
        self._new_client = new_client
        self._types = types
        self._put = put
        self._cancel = cancel
        self._changed = threading.Condition()
        self._queues: list[str] = []
        self._most = limits.SESSION_TASKS_MAX
        self._open = 0  # deliveries that were neither acknowledged nor given back
        self._session: Session | None = None  # that claims
        self._asked: tuple[list[str], list[str]] | None = None  # queues and types that it was opened for
        self._number = 1  # of its next claim
        self._waits = False  # for an answer to it
        self._older: list[Session] = []  # as long as they hold something
        self._said: queue.SimpleQueue[tuple[Session, Item | None, Delivery] | threading.Event] = queue.SimpleQueue()
        self._over = threading.Event()
        self._end_s = 0.0  # of what is said last, once it is over
        self._look = threading.Event()  # whether the claim that waits is for what is wanted now
        self._clock = SteadyClock()
        self._claims = False
        self._are_green = False  # the threads
        self._beaten_s = 0.0  # when the leases were renewed
        self._threads: list[threading.Thread] = []
        self._by_hand: dict[str, Session] = {}  # by queue

    # ---- called by the channel ---------------------------------------------------------------------

    def take_from(self, queues: Sequence[str]) -> None:
        """From now on. What was granted before is not touched."""
        with self._changed:
            self._queues = list(queues)
            self._changed.notify_all()
        self._look.set()
        if queues and not self._claims:
            self._claims = True
            self._start(self._claim)

    def get(self, name: str) -> Delivery | None:
        """A task of this queue, if there is one now. What was given back before is there."""
        session = self._by_hand.get(name)
        if session is None:
            session = self._by_hand[name] = self._client.register_worker(
                list(self._types()), [name], on_cancel=self._cancel
            )
            self._start(None)
        self._flush()
        grants = session.claim(1)
        if not grants:
            return None
        with self._changed:
            self._open += 1
        return Delivery(session, grants[0])

    def prefetch(self, count: int) -> None:
        """So many deliveries may be open; 0: any number."""
        with self._changed:
            self._most = count or limits.SESSION_TASKS_MAX
            self._changed.notify_all()

    def acknowledge(self, delivery: Delivery) -> None:
        if delivery.is_early and not delivery.has_ended:
            delivery.mark = BEGUN
            delivery.then = lambda: self.end(delivery)
            self._said.put((delivery.session, None, delivery))
            if self._are_green:  # it begins behind this, and may let nothing else run
                self._flush()
        else:
            self.end(delivery)
        self._close_one()

    def end(self, delivery: Delivery) -> None:
        """It has run."""
        if delivery.error is None:
            self._say(delivery, completed(delivery.grant, b"", "text/plain"))
        else:
            self._say_failed(delivery, delivery.error, permanent=True)

    def give_back(self, delivery: Delivery) -> None:
        """To be granted again at once. Where it failed here, that counts as an attempt."""
        if delivery.error is None:
            delivery.mark = AGAIN
            self._say(delivery, released(delivery.grant))
        else:
            self._say_failed(delivery, delivery.error, permanent=False)
        self._close_one()

    def bury(self, delivery: Delivery) -> None:
        """It is rejected for good."""
        self._say_failed(
            delivery,
            delivery.error or ("Rejected", "the Celery worker rejected the task without requeuing it", ""),
            permanent=True,
        )
        self._close_one()

    def close(self) -> None:
        """Report what was said, and give back the rest."""
        if self._over.is_set():
            return
        with self._changed:
            self._end_s = self._clock.monotonic_s() + CLOSE_WAIT
            self._over.set()
            self._changed.notify_all()
        self._look.set()
        if self._threads:
            self._flush()
        for session in self._all():
            left_s = max(self._end_s - self._clock.monotonic_s(), BYE_WAIT)
            try:
                session.close(timeout=left_s if session.held else BYE_WAIT)
            except TqError as error:
                if session.held:
                    log.warning(
                        "tq: cannot release this worker's tasks. They will be redelivered when their leases expire: %s",
                        error,
                    )

    def _start(self, work: Callable[[], None] | None) -> None:
        works = [work] if self._threads else [self._report, self._beat, work]
        start_really = None if self._threads else celery_gevent.real_threads()
        if start_really is not None:
            self._are_green = True
            start_really(self._beat_behind, ())
        for work in filter(None, works):
            thread = threading.Thread(target=work, daemon=True)
            self._threads.append(thread)
            thread.start()

    def _all(self) -> list[Session]:
        session = self._session
        return [*self._older, *self._by_hand.values(), *([] if session is None else [session])]

    def _flush(self) -> None:
        """Until what was said before is reported."""
        reported = threading.Event()
        self._said.put(reported)
        reported.wait(CLOSE_WAIT)

    def _say(self, delivery: Delivery, item: Item) -> None:
        self._said.put((delivery.session, item, delivery))

    def _say_failed(self, delivery: Delivery, error: tuple[str, str, str], *, permanent: bool) -> None:
        said = outcomes.failed(*error, permanent=permanent, retry_after_ms=None if permanent else 0)
        self._say(delivery, [*id_and_fence(delivery.grant), *said])

    def _close_one(self) -> None:
        with self._changed:
            self._open -= 1
            self._changed.notify_all()

    # ---- threads -----------------------------------------------------------------------------------

    def _claim(self) -> None:
        turn, outage = 0, Outage(log, "claiming tasks")
        while (wanted := self._wait_for_room()) is not None:
            room, queues = wanted
            try:
                session = self._session_for(queues)
                if self._is_late():
                    continue
                turn += 1  # tq takes from the first queue first; Celery prefers none
                first = turn % len(queues)
                self._waits = True
                try:
                    grants = session.claim(
                        room, CLAIM_WAIT, queues=[*queues[first:], *queues[:first]], seq=self._number
                    )
                finally:
                    self._waits = False
            except SessionLost:
                self._session = None
                if not self._over.is_set():
                    log.warning(
                        "tq: this worker's session expired because the broker received no heartbeat in time. Its "
                        "running tasks may also be delivered to other workers"
                    )
            except TqError as error:
                if not _passes(error):
                    self._put(error)
                    return
                outage.goes_on(error)
                self._over.wait(PAUSE)
            else:
                outage.is_over()
                self._number += 1
                taken = [delivery for grant in grants if self._is_wanted(delivery := Delivery(session, grant))]
                if taken:
                    self._put(taken)

    def _wait_for_room(self) -> tuple[int, list[str]] | None:
        """How many tasks may be taken, and from where; None: it is over."""
        with self._changed:
            while not self._over.is_set():
                room = min(self._most - self._open, limits.SESSION_TASKS_MAX)
                if self._queues and room > 0:
                    return room, self._queues
                self._changed.wait()
        return None

    def _session_for(self, queues: list[str]) -> Session:
        """The one that takes from there what can be run now. A change is a new one: its queues and types are fixed."""
        asked = queues, list(self._types())
        if self._session is None or asked != self._asked:
            session = self._client.register_worker(asked[1], queues, on_cancel=self._cancel)
            if self._session is not None:
                self._older.append(self._session)
            self._session, self._asked, self._number = session, asked, 1
        return self._session

    def _is_late(self) -> bool:
        """Other queues or types are wanted than those of the session that claims: kombu names one
        queue after the other, and a worker may reload its modules."""
        return self._asked is not None and self._asked != (self._queues, list(self._types()))

    def _end_claim(self) -> None:
        """One that waits is answered at once: of two claims of a session the later one counts.
        What it brings is that one's as well."""
        session = self._session
        if session is not None:
            try:
                session.claim(1, queues=[NOWHERE], seq=self._number)
            except TqError as error:
                log.info(
                    "tq: the new queue list takes effect after the current poll, which could not be interrupted: %s",
                    error,
                )

    def _is_wanted(self, delivery: Delivery) -> bool:
        """If it is not, it has been dealt with."""
        with self._changed:
            self._open += 1
            is_wanted = delivery.grant.spec.queue in self._queues and not self._over.is_set()
        if delivery.grant.checkpoint == BEGUN:
            delivery.error = LOST
            self.bury(delivery)
        elif is_wanted:
            return True
        else:
            self.give_back(delivery)
        return False

    def _report(self) -> None:
        """What was said, in order, as much at a time as has come meanwhile."""
        while not self._over.is_set() or not self._said.empty():
            said = [self._said.get()]
            while not self._said.empty() and len(said) < limits.BATCH_TASKS_MAX:
                said.append(self._said.get())
            by_session: dict[Session, tuple[dict[bytes, Delivery], list[Item]]] = {}
            for session, item, delivery in [one for one in said if not isinstance(one, threading.Event)]:
                marked, items = by_session.setdefault(session, ({}, []))
                if delivery.mark is not None:
                    marked[delivery.grant.raw_id] = delivery
                if item is not None:
                    items.append(item)
                    if item[2] == COMPLETE:  # nobody gets it any more
                        marked.pop(delivery.grant.raw_id, None)
            for session, (marked, items) in by_session.items():
                self._tell(session, [(delivery.grant, delivery.mark) for delivery in marked.values()], items)
            for one in said:
                if isinstance(one, threading.Event):
                    one.set()

    def _tell(self, session: Session, marks: list[tuple[Grant, bytes | None]], items: list[Item]) -> None:
        """Until it is heard, or it is over. To say it twice does no harm."""
        outage, pause = Outage(log, "reporting task outcomes"), threading.Event()
        while True:
            try:
                told = session.checkpoint_many(marks) + session.report_many(items)
            except TqError as error:
                if not _passes(error) or (self._over.is_set() and self._clock.monotonic_s() >= self._end_s):
                    log.error("tq: cannot report the outcome of %d tasks, so they may run again: %s", len(items), error)
                    return
                outage.goes_on(error)
                pause.wait(PAUSE)
            else:
                outage.is_over()
                for refused in told:
                    if isinstance(refused, StaleFence):
                        log.warning("tq: the broker discarded a task's outcome: %s", refused)
                return

    def _beat(self) -> None:
        """Renew all leases, and let no claim wait for what is not wanted any more."""
        outage = Outage(log, "renewing leases")
        self._beaten_s = self._clock.monotonic_s()
        while not self._over.is_set():
            self._look.wait(PAUSE)
            self._look.clear()
            if self._waits and self._is_late():
                self._end_claim()
            now_s, sessions = self._clock.monotonic_s(), self._all()
            if any(now_s - self._beaten_s + PAUSE > session.heartbeat_every for session in sessions):
                self._beaten_s = now_s
                for session in sessions:
                    self._renew(session, outage)

    def _beat_behind(self) -> None:
        """In a real thread, with a client of its own: what ``_beat`` would do if a task let it. What is
        to be cancelled, and what was lost, it will hear itself."""
        pause, client = threading.Event(), self._new_client()
        while not self._over.is_set():
            pause.wait(PAUSE)
            now_s, sessions = self._clock.monotonic_s(), self._all()
            if any(now_s - self._beaten_s > session.heartbeat_every for session in sessions):
                self._beaten_s = now_s
                for session in sessions:
                    with suppress(TqError):
                        client.session(session.id).heartbeat(session.held.items())
        client.close()

    def _renew(self, session: Session, outage: Outage) -> None:
        try:
            beat = session.heartbeat()
            outage.is_over()
            if beat.cancel:
                self._cancel(list(beat.cancel))
            if session in self._older and not session.held:
                self._older.remove(session)
                session.close()
        except SessionLost:
            if session in self._older:
                self._older.remove(session)
        except TqError as error:
            outage.goes_on(error)
