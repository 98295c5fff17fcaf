"""Celery's result backend on tq: states, results and groups are notes
(``tq/statemachine/key_values.py``), replicated as tasks are.

Who waits for a result is told when it is written. A chord is counted by the log: each part has a place, the same one if
it runs again, and the part with the last place calls the body. So a part that runs twice, or a worker that dies after
it has counted, neither loses the body nor calls it early. If the last part runs twice, the body's message may be sent
twice, and is one task (``messages.CHORD``).

Of what several write the end stays: a retry may have succeeded before the run that asked for it says so.

A task may end without a word of Celery's: it was cancelled, or it died with its worker.
Then its state is that of the task in tq, unless nobody was to know it.
"""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from math import inf
from typing import Any, Final

from celery import current_task, states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import TaskRevokedError, TimeoutError, WorkerLostError
from celery.result import result_from_tuple
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str

from tq import limits
from tq.client.clock import SteadyClock
from tq.client.models import TaskInfo
from tq.client.operations.outbox import current_outbox
from tq.client.sync_client import Client
from tq.contrib.celery_clients import get_client, redact_url
from tq.contrib.celery_transport import outbox_chords
from tq.contrib.celery_transport.consumer import WORKER_LOST_ERROR
from tq.contrib.celery_transport.messages import CURRENT_CHORD, RUN_BITS, decode_message, derive_task_id
from tq.contrib.celery_transport.parent_checks import batch_parent_checks
from tq.contrib.celery_transport.worker_hooks import is_in_task
from tq.errors import Backpressure, BrokerUnavailable, NotFound, NotLeader, PayloadTooLarge

MAX_TTL_S: Final = limits.DURATION_MS_MAX / 1000
FIRST_CHECK_S: Final = 0.5
CHECK_INTERVAL_S: Final = 5.0
"""Seconds to the first and between two later looks at a task that may end without a word."""
CELERY_OUTCOMES: Final = {
    "cancelled": (states.REVOKED, TaskRevokedError),
    "expired": (states.REVOKED, TaskRevokedError),
    "dead": (states.FAILURE, WorkerLostError),
}
RANKS: Final = {**dict.fromkeys(states.READY_STATES, 1), states.SUCCESS: 2}
"""Which states stay when another one comes late, as ranks of notes. A success is for good, as Celery has it."""
SIZE_SUFFIX: Final = ".size"
ADDED_SUFFIX: Final = ".more"
"""Behind the key of a chord: how many parts it has, and how many those have added."""
HIDDEN_SUFFIX: Final = ".kept"
"""Likewise: how many parts have a result that is for the chord alone, since it is ignored."""
CALLS_SUFFIX: Final = ".calls"
"""Likewise: how often it was called. One that is frozen has the same ids each time."""
CALL_KEY: Final = "tq_call"
"""In the body that each part carries: what the second call and later ones add to the id of the group."""
PAYLOAD_AND_HISTORY: Final = 5
"""Of a task: its payload, and its history with the last error."""


class Results(KeyValueStoreBackend):
    key_t = staticmethod(bytes_to_str)
    implements_incr = True
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True

    def __init__(self, app: Any, url: str, **kwargs: Any) -> None:
        super().__init__(app, url=url, **kwargs)
        self._options = app.conf.get("result_backend_transport_options") or {}
        failure_expires = app.conf.get("result_failure_expires")  # since Celery 5.7
        self._failure_expires = self.expires if failure_expires is None else self.prepare_expires(failure_expires)
        self._clock = SteadyClock()
        self._local = ThreadState()
        batch_parent_checks(app)

    @property
    def client(self) -> Client:
        """That of this process. Who asks how things are is told at once if no broker can be reached."""
        return self._reconnecting_client if is_in_task() else get_client(self.url, self._options, fail_fast=True)

    @property
    def _reconnecting_client(self) -> Client:
        """For brokers that come back, too."""
        return get_client(self.url, self._options)

    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else redact_url(self.url)

    def __reduce__(self, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url})

    def exception_safe_to_retry(self, error: Exception) -> bool:
        return isinstance(error, BrokerUnavailable | NotLeader | Backpressure)

    # ---- as a store --------------------------------------------------------------------------------

    def get(self, key: str) -> bytes | None:
        return self.client.notes([key])[1][0]

    def mget(self, keys: Sequence[str]) -> list[bytes | None]:
        return self._read_keys(self.client, keys)[1]

    def set(self, key: str, value: str | bytes) -> None:
        self.client.change_notes([("set", key, _to_bytes(value), self.expires or MAX_TTL_S)])

    def _set_with_state(self, key: str, value: str | bytes, state: str) -> None:
        """Called for what tasks have become, and for groups."""
        seconds = self._failure_expires if state in states.EXCEPTION_STATES else self.expires
        changes: list[Any] = [("set", key, _to_bytes(value), seconds or MAX_TTL_S, RANKS.get(state, 0))]
        if state == states.STARTED and self._decode_if_final(self.get(key)):  # it is run once more
            changes.insert(0, ("remove", key, None, 0))
        self.client.change_notes(changes)

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **kwargs: Any
    ) -> Any:
        if state in states.READY_STATES:
            self._local.last_stored_id = task_id
        try:
            return super()._store_result(task_id, result, state, traceback, request, **kwargs)
        except EncodeError as error:
            if state not in states.EXCEPTION_STATES:
                raise  # Celery has the task fail with it
            kind = result.get("exc_type") if isinstance(result, dict) else type(result).__name__
            short = self.prepare_exception(EncodeError(f"{kind}: {error}"))
            return super()._store_result(task_id, short, state, None, request, **kwargs)

    def _forget(self, task_id: str) -> None:
        """An empty note is left: else tq would be asked how it ended."""
        self.set(self.get_key_for_task(task_id), b"")

    def delete(self, key: str) -> None:
        self.client.change_notes([("remove", key, None, 0)])

    def expire(self, key: str, value: float | None) -> None:
        """Asked for after each part of a chord, of notes that were written a moment ago."""
        if (value or MAX_TTL_S) <= (self.expires or MAX_TTL_S):
            return
        self.client.change_notes([("keep", key, None, value or MAX_TTL_S)])

    def _read_keys(
        self, client: Client, keys: Sequence[str], after: int = 0, wait: float = 0
    ) -> tuple[int, list[bytes | None]]:
        """Of any number of keys; waits for one of the first thousand."""
        index, values = 0, []
        for start in range(0, len(keys), limits.BATCH_TASKS_MAX):
            part = keys[start : start + limits.BATCH_TASKS_MAX]
            seen, found = client.notes(part, after=after, wait=0 if start else wait)
            index = index or seen
            values += found
        return index, values

    # ---- chords ------------------------------------------------------------------------------------

    @property
    def _chord_ttl_s(self) -> float:
        """Celery 5.7 has a setting of its own for chords."""
        return getattr(self, "chord_expires", self.expires) or MAX_TTL_S

    def _apply_chord_incr(self, header_result_args: Sequence[Any], body: Any, **kwargs: Any) -> None:
        """Store the chord's member list. Celery calls this before it sends the first member."""
        group, *rest = header_result_args
        if current_outbox() is not None:  # Counting the calls would need a broker, so the caller identifies this one.
            body[CALL_KEY] = f".{uuid.uuid5(uuid.NAMESPACE_OID, _identify_call(group))}"
            self._local.chords.begin(group, body, self.app.GroupResult(group + body[CALL_KEY], *rest).as_tuple())
            return
        if body:  # A frozen body may still have the state of an earlier call.
            outbox_chords.clear_state(body)
            body.pop(CALL_KEY, None)
        key = self.get_key_for_chord(group) + CALLS_SUFFIX
        (call,) = self.client.change_notes([("count", key, _identify_call(group), self._chord_ttl_s)])
        if call > 1:
            body[CALL_KEY] = f".{call}"
            group += body[CALL_KEY]
        super()._apply_chord_incr((group, *rest), body, **kwargs)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        if not request.group:
            return
        if (carried := outbox_chords.get_state(request.chord)) is not None:
            self._store_chord(request.group, *carried)
        part = copy(request)
        part.group = _get_call_group_id(request)
        key = self.get_key_for_chord(part.group)
        member = f"{part.id}:{part.group_index}"
        (self._local.chord_position,) = self.client.change_notes([("count", key, member, self._chord_ttl_s)])
        if self._local.last_stored_id != part.id:
            self._store_hidden_result(key + HIDDEN_SUFFIX, member, part, state, result)
        size, more, kept = self.mget(
            [self.get_key_for_chord(request.group) + SIZE_SUFFIX, key + ADDED_SUFFIX, key + HIDDEN_SUFFIX]
        )
        total = int(size or 0) + int(more or 0)
        if (
            size and self._local.chord_position >= total
        ):  # else others are not sent, or not done, or the body was called
            part.chord["chord_size"] = total
            if more:
                self._join_added(part.group, key + ADDED_SUFFIX, int(more))
            self._local.hidden_results = self._load_hidden_results(key + HIDDEN_SUFFIX, int(kept or 0))
            before = CURRENT_CHORD.set(part.group)
            try:
                super().on_chord_part_return(part, state, result, **kwargs)
            finally:
                CURRENT_CHORD.reset(before)
                self._local.hidden_results = {}
                self._delete_hidden_results(key + HIDDEN_SUFFIX, int(kept or 0))

    def _store_hidden_result(self, key: str, member: str, part: Any, state: str, result: Any) -> None:
        """What nobody else shall see."""
        (number,) = self.client.change_notes([("count", key, member, self._chord_ttl_s)])
        meta = self._get_result_meta(self.encode_result(result, state), state, None, None)
        data = _to_bytes(self.encode({**meta, "task_id": part.id}))
        self.client.change_notes([("set", f"{key}.{number}", data, self._chord_ttl_s)])

    def _delete_hidden_results(self, key: str, count: int) -> None:
        for first in range(1, count + 1, limits.BATCH_TASKS_MAX):
            numbers = range(first, min(first + limits.BATCH_TASKS_MAX, count + 1))
            self.client.change_notes([("remove", f"{key}.{number}", None, 0) for number in numbers])

    def _load_hidden_results(self, key: str, count: int) -> dict[str, dict[str, Any]]:
        metas = map(self.decode_result, filter(None, self.mget([f"{key}.{number}" for number in range(1, count + 1)])))
        return {meta["task_id"]: meta for meta in metas}

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Store the number of members. Celery calls this before it sends the last one."""
        carried = self._local.chords.set_size(group_id, chord_size)
        if carried is None:
            key = self.get_key_for_chord(group_id) + SIZE_SUFFIX
            self.client.change_notes([("set", key, b"%d" % chord_size, self._chord_ttl_s)])
            return
        # Only workers of tq 0.3.0 and older need this, because they ignore what the last member carries.
        with suppress(BrokerUnavailable, NotLeader, Backpressure):
            self._store_chord(group_id, *carried, timeout=FIRST_CHECK_S)

    def _store_chord(self, group_id: str, size: int, members: Any, timeout: float | None = None) -> None:
        """Store a chord from an outbox. Rank 0 keeps a member list that ``_join_added`` has extended."""
        (call_id, _parent), _results = members
        saved = _to_bytes(self.encode({"result": members}))
        changes: list[Any] = [
            ("set", self.get_key_for_group(call_id), saved, max(self._chord_ttl_s, self.expires or MAX_TTL_S), 0),
            ("set", self.get_key_for_chord(group_id) + SIZE_SUFFIX, b"%d" % size, self._chord_ttl_s),
        ]
        self.client.change_notes(changes, timeout=timeout)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """A part has sent another one. So may others at the same time."""
        key = self.get_key_for_chord(_get_call_group_id(current_task.request)) + ADDED_SUFFIX
        (number,) = self.client.change_notes([("count", key, result.id, self._chord_ttl_s)])
        self.set(f"{key}.{number}", self.encode(result.as_tuple()))
        self.expire(f"{key}.{number}", self._chord_ttl_s)

    def _join_added(self, group: str, key: str, count: int) -> None:
        """Lets the body have the results of what was added."""
        parts = self.restore_group(group, cache=False)
        if parts is not None:
            for told in filter(None, self.mget([f"{key}.{number}" for number in range(1, count + 1)])):
                added = result_from_tuple(self.decode(told), self.app)
                if added not in parts.results:
                    parts.add(added)
            parts.save(backend=self)

    def incr(self, key: str) -> int:
        """Called by ``on_chord_part_return``, for the part that it is about."""
        return self._local.chord_position

    def is_cached(self, task_id: str) -> bool:
        """Asked for by what names the part for which a chord has failed."""
        return super().is_cached(task_id) or task_id == self._local.failed_id

    # ---- waiting -----------------------------------------------------------------------------------

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> dict[str, Any]:
        self._ensure_not_eager()
        ((_id, meta),) = self.get_many([task_id], timeout, on_message=self._local.on_message, on_interval=on_interval)
        return meta

    def wait_for_pending(
        self, result: Any, *args: Any, on_message: Callable[[dict[str, Any]], object] | None = None, **kwargs: Any
    ) -> Any:
        """Celery's own has no ear for messages; it calls ``wait_for``."""
        before, self._local.on_message = self._local.on_message, on_message
        try:
            return super().wait_for_pending(result, *args, **kwargs)
        finally:
            self._local.on_message = before

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_message: Callable[[dict[str, Any]], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        **kwargs: Any,
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Each as soon as it is there; of more than a thousand the later ones are looked at now and then.

        on_message: also hears states on the way, the last one if they change quickly.
        """
        waited: dict[str, bytes | None] = dict.fromkeys(map(bytes_to_str, task_ids))  # and what was heard of each
        look_s = self._clock.monotonic_s()
        end_s = inf if timeout is None else look_s + timeout
        found: dict[str, dict[str, Any]] = {}
        after, turns, client = 0, 0, self._reconnecting_client
        while waited:
            now_s = self._clock.monotonic_s()
            is_over, is_look = now_s >= end_s, now_s >= min(look_s, end_s)
            if is_look:
                look_s = now_s + (CHECK_INTERVAL_S if turns else FIRST_CHECK_S)
            ids = list(waited)[: None if is_look else limits.BATCH_TASKS_MAX]
            has_others = bool(found) and len(waited) >= limits.BATCH_TASKS_MAX  # which may have ended before
            wait = 0.0 if is_look or has_others else min(look_s, end_s) - now_s
            after, values = self._read_keys(client, [self.get_key_for_task(id) for id in ids], after, wait)
            if on_interval is not None and turns:
                on_interval()  # it may raise the error of a parent, which says more than this one's
            found = {}
            for id, value in zip(ids, values, strict=True):
                meta = self._local.hidden_results.get(id) or (self.decode_result(value) if value else None)
                if meta and meta["status"] in states.READY_STATES:
                    found[id] = meta
                elif on_message is not None and meta and value != waited[id]:
                    waited[id] = value
                    on_message(meta)
            if is_over or (is_look and turns):
                found |= self._infer_outcomes(client, [id for id in ids if id not in found])
            for id, meta in found.items():
                del waited[id]
                self._cache[id] = meta
                if meta["status"] in states.PROPAGATE_STATES:
                    self._local.failed_id = id
                if on_message is not None:
                    on_message(meta)
                yield id, meta
            turns += 1
            if max_iterations and turns >= max_iterations:
                return
            if waited and is_over:
                raise TimeoutError("The operation timed out.")

    # ---- what nobody has written -------------------------------------------------------------------

    def get_task_meta(self, task_id: str, cache: bool = True) -> dict[str, Any]:
        if task_id in self._local.read_ahead:
            return self._local.read_ahead[task_id]
        meta: dict[str, Any] = self._local.hidden_results.get(task_id) or super().get_task_meta(task_id, cache)
        return (
            meta
            if meta["status"] in states.READY_STATES
            else self._infer_outcomes(self.client, [task_id]).get(task_id, meta)
        )

    @contextmanager
    def reading_ahead(self, task_ids: Sequence[str]) -> Iterator[None]:
        """Read the states of these tasks in batches, and serve ``get_task_meta`` from them inside the block."""
        try:
            self._local.read_ahead = self._fetch_metas(task_ids)
        except (BrokerUnavailable, NotLeader, Backpressure):
            if not self.always_retry:  # Otherwise Celery reads each state itself, with its own retries.
                raise
        try:
            yield
        finally:
            self._local.read_ahead = {}

    def _fetch_metas(self, task_ids: Sequence[str]) -> dict[str, dict[str, Any]]:
        ids = [id for id in task_ids if id not in self._local.hidden_results and id not in self._cache]
        values = self.mget([self.get_key_for_task(id) for id in ids])
        metas = {
            id: self.decode_result(value) if value else {"status": states.PENDING, "result": None}
            for id, value in zip(ids, values, strict=True)
        }
        unfinished = [id for id, meta in metas.items() if meta["status"] not in states.READY_STATES]
        return metas | self._infer_outcomes(self.client, unfinished)

    def _decode_if_final(self, value: bytes | None) -> dict[str, Any] | None:
        """What Celery has written of a task, if that is its end."""
        meta: dict[str, Any] | None = self.decode_result(value) if value else None
        return meta if meta and meta["status"] in states.READY_STATES else None

    def _infer_outcomes(self, client: Client, task_ids: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Of those that ended without a word of Celery's, how."""
        found = {}
        ids = list(task_ids)
        for run in range(1 << RUN_BITS):
            asked = [(id, own) for id in ids if (own := derive_task_id(id, run)) is not None]
            if not asked:
                break
            ids = []
            for (id, own), state in zip(asked, client.states([own for _, own in asked]), strict=True):
                if state == "completed":  # it may have been sent again
                    ids.append(id)
                elif state in CELERY_OUTCOMES and (meta := self._infer_outcome(client, id, own)) is not None:
                    found[id] = meta
        return found

    def _infer_outcome(self, client: Client, task_id: str, own: uuid.UUID) -> dict[str, Any] | None:
        """own: its id in tq. None: Celery has said it, or was to be silent."""
        try:
            task = client.get(own, parts=PAYLOAD_AND_HISTORY)
        except NotFound:
            return None
        written = client.notes([self.get_key_for_task(task_id)])[1][0]
        if written == b"":
            return None  # forgotten
        if written is not None and (ended := self._decode_if_final(written)) is not None:
            return ended  # meanwhile
        is_said = (
            task.state == "dead" and task.reason != "poison" and tuple(task.error or ())[:2] != WORKER_LOST_ERROR[:2]
        )
        if is_said or task.state not in CELERY_OUTCOMES or _is_ignored(task):
            return None
        status, error = CELERY_OUTCOMES[task.state]
        said = task.error[1] if task.error else task.state
        return {"status": status, "result": error(said), "traceback": None, "children": [], "task_id": task_id}


class ThreadState(threading.local):
    """What belongs to this thread, most of it to the part of a chord that ends here.

    Attributes:
        stored: id of the last task whose end was written here.
        place: of the part among those that have ended.
        kept: ends of parts that are for this chord alone, by id.
        read_ahead: states by task id, while ``Results.reading_ahead`` is active.
        failed: id of one that failed, if seen.
        on_message: hears what becomes of the task that this thread waits for.
    """

    last_stored_id: str | None = None
    chord_position: int = 0
    failed_id: str | None = None
    on_message: Callable[[dict[str, Any]], object] | None = None

    def __init__(self) -> None:
        self.hidden_results: dict[str, dict[str, Any]] = {}
        self.chords = outbox_chords.OutboxChords()
        self.read_ahead: dict[str, dict[str, Any]] = {}


def _is_ignored(task: TaskInfo) -> bool:
    """Whether nobody was to know what becomes of it."""
    try:
        return bool(decode_message(task.payload or b"", task.id)["headers"].get("ignore_result"))
    except (AttributeError, LookupError, TypeError, ValueError):  # it is none of Celery's
        return False


def _to_bytes(value: str | bytes) -> bytes:
    """Raises EncodeError, which Celery takes for what the task has done."""
    data = value.encode() if isinstance(value, str) else value
    if len(data) > limits.RESULT_BYTES_MAX:
        raise EncodeError(PayloadTooLarge.of("result", len(data), limits.RESULT_BYTES_MAX).message)
    return data


def _get_call_group_id(part: Any) -> str:
    """The id by which the results of this call of its chord are found."""
    return f"{part.group}{part.chord.get(CALL_KEY, '')}"


def _identify_call(chord_id: str) -> str:
    """Names this call of a chord. A task that runs again, because its worker died, makes the same calls again."""
    task = current_task.request if current_task else None
    if task is None or not task.id:
        return str(uuid.uuid4())
    calls = task.__dict__.setdefault("tq_chords", Counter())
    calls[chord_id] += 1
    return f"{task.id}/{task.retries}/{calls[chord_id]}"
