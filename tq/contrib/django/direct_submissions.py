"""Stores a submission outside a transaction in the outbox, if sending it directly would reorder or lose tasks.

- A task with an order key, a debounce key or ``Unique(overlap="cancel")`` must not overtake a row with the same key.
- The data of an ``on_commit`` callback is already committed, so its task must outlast an outage.

The broker is asked first whenever that is safe, because only its response identifies a duplicate or a conflict.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

import attrs
from django.db import Error

from tq.app.async_bridge import call_in_thread
from tq.calls.effects import CALL_GUARD, Effect, Effects, arun_effects, direct_call, run_effects
from tq.calls.interfaces import AppInterface, ClientMethod
from tq.client.operations.outbox import (
    MAY_JOIN_TRANSACTION,
    SUBMIT_METHODS,
    OutboxEntry,
    current_outbox,
    use_outbox,
    without_transaction_advice,
)
from tq.client.parent_task import WorkflowSpecs, placement_of
from tq.client.specs import TaskSpec, with_id
from tq.client.task_records import Debounce, Unique
from tq.contrib.django import delivery
from tq.contrib.django.async_transactions import call_in_autocommit
from tq.contrib.django.commit_hooks import IS_IN_HOOK
from tq.contrib.django.default_outbox import find_storage_alias
from tq.contrib.django.outbox import store
from tq.contrib.django.outbox_table import Key, find_oldest_with_key
from tq.contrib.outbox.database import is_missing_table
from tq.errors import BatchRefused, TqError
from tq.system import RealClock

IN_FLIGHT_MS: Final = 1_000
"""How long a new row is awaited. It is probably being sent, and a stored task would have no result to wait for yet."""
_POLL_S: Final = 0.02


@contextmanager
def guard_submissions() -> Iterator[None]:
    """Protect the submissions that the block makes for the tasks of a backend's app."""
    token = CALL_GUARD.set(_guard)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            CALL_GUARD.reset(token)


def _guard(
    app: AppInterface, method: ClientMethod[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Effect[Any] | None:
    """Return the effect that replaces a client call, or None if the call needs no protection."""
    if method.__name__ not in SUBMIT_METHODS or not MAY_JOIN_TRANSACTION.get() or kwargs.get("by") is not None:
        return None
    tasks = args[0]
    keys = {key for spec in ([tasks] if isinstance(tasks, TaskSpec) else tasks) for key in _list_keys(spec)}
    if not (keys or IS_IN_HOOK.get()) or current_outbox() is not None or (alias := find_storage_alias(app)) is None:
        return None
    if (placement := placement_of(tasks)) is not None and placement.upload is not None:
        return None  # The parts of a large workflow must all go to the broker, which stores them as a plan.

    def call(tasks: Any, **options: Any) -> Effect[Any]:
        return direct_call(app, method, tasks, *args[1:], **kwargs | options)

    submit = partial(_GuardedSubmission(app, alias, call).submit, tasks, keys)
    return Effect(lambda: run_effects(submit()), lambda: arun_effects(submit()))


@attrs.frozen
class _GuardedSubmission:
    """A submission whose ``call`` takes a ``TaskSpec`` or a list of them."""

    app: AppInterface
    alias: str
    call: Callable[..., Effect[Any]]

    def submit(self, tasks: Any, keys: set[Key]) -> Effects[Any]:
        with without_transaction_advice():
            if keys and (yield from _blocking(partial(_would_overtake, self.alias, keys))):
                return (yield from self._store(tasks))
            return (yield from self._send_or_store(tasks) if IS_IN_HOOK.get() else self.call(tasks))

    def _send_or_store(self, tasks: Any) -> Effects[Any]:
        tasks = self._with_ids(tasks)
        try:
            if delivery.is_in_outage(self.app):
                return (yield from self._store(tasks))
            try:
                outcome = yield from self.call(tasks, timeout=delivery.SEND_TIMEOUT_S)
            except TqError as error:
                if not any(map(_is_temporary, _list_errors(error))):
                    raise
                return (yield from self._store(tasks, error))
        except Error:  # Without the database, the only chance is to wait for the brokers.
            return (yield from self.call(tasks))
        yield from _blocking(partial(delivery.introduce_cluster, self.app, self.alias))
        items = outcome if isinstance(outcome, list) else []  # A batch that is not atomic has an outcome for each task.
        if failed := [index for index, item in enumerate(items) if _is_temporary(item.error)]:
            with suppress(Error):  # The caller then gets the brokers' errors.
                stored = yield from self._store([tasks[n] for n in failed], *(outcome[n].error for n in failed))
                for index, item in zip(failed, stored, strict=True):
                    outcome[index] = item
        return outcome

    def _store(self, tasks: Any, *errors: TqError) -> Effects[Any]:
        for error in errors[:1]:
            delivery.note_failure(self.app, error)
            delivery.log.warning("tq: a task stays in the outbox until a worker relays it: %s", error)
        with use_outbox(_Storage(self.alias, is_marked=any(map(delivery.may_have_arrived, errors)))):
            return (yield from self.call(tasks))

    def _with_ids(self, tasks: Any) -> Any:
        """Choose the tasks' IDs now, so that the brokers can recognize a row whose request has arrived after all."""
        if isinstance(tasks, TaskSpec):
            return self._with_ids([tasks])[0]
        specs = [
            spec if spec.id is not None or spec.idempotency_key is not None else with_id(spec, id)
            for spec, id in zip(tasks, self.app.client.new_ids(len(tasks)), strict=True)
        ]
        return WorkflowSpecs(specs, placement_of(tasks))


@attrs.frozen
class _Storage:
    alias: str
    is_marked: bool

    def write(self, entries: list[OutboxEntry]) -> None:
        store(self.alias, entries, RealClock().wall_ms(), is_marked=self.is_marked)


def _blocking[T](function: Callable[[], T]) -> Effect[T]:
    return Effect(function, partial(call_in_thread, function))


def _list_keys(spec: TaskSpec) -> list[Key]:
    keys = [] if spec.order_key is None else [("order", str(spec.order_key))]
    if isinstance(spec.unique, Unique) and spec.unique.overlap == "cancel":
        keys.append(("unique", spec.unique.key))
    return [*keys, ("debounce", str(spec.unique.key))] if isinstance(spec.unique, Debounce) else keys


def _list_errors(error: TqError) -> list[TqError | None]:
    return [item.error for item in error.items] if isinstance(error, BatchRefused) else [error]


def _is_temporary(error: TqError | None) -> bool:
    return error is not None and (error.retryable or delivery.may_have_arrived(error))


def _would_overtake(alias: str, keys: set[Key]) -> bool:
    clock = RealClock()
    deadline_ms = clock.monotonic_ms() + IN_FLIGHT_MS

    def check(connection: Any) -> bool:
        while (created_ms := find_oldest_with_key(connection, keys)) is not None:
            if clock.wall_ms() - created_ms >= IN_FLIGHT_MS or clock.monotonic_ms() >= deadline_ms:
                return True
            threading.Event().wait(_POLL_S)
        return False

    try:
        return call_in_autocommit(alias, check)
    except Error as error:  # A program that uses no database must still be able to submit.
        if not is_missing_table(error):
            delivery.log.warning("tq: cannot check whether a task overtakes one in the outbox: %s", error)
        return False
