"""An outbox in memory, whose requests a commit hook sends. It serves tests, and projects that turn the table off."""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import cycle
from threading import get_ident
from typing import Final

import attrs

from tq import limits
from tq.calls.interfaces import AppInterface
from tq.client.operations.outbox import OutboxEntry, is_atomic_batch, send
from tq.client.sync_client import client_method
from tq.contrib.automatic.django_commits import Tasks, track_hook
from tq.contrib.django.async_transactions import ConnectionHandle
from tq.contrib.django.commit_hooks import after_commit
from tq.contrib.django.real_brokers import reject_if_testing
from tq.contrib.django.submission import report_unsubmitted
from tq.errors import TqError
from tq.model.key_errors import is_key_conflict
from tq.util.submission_log import is_in_log_handler

_send: Final = client_method(send)


def send_request(
    app: AppInterface, entries: list[OutboxEntry], timeout_s: float | None, waited_ms: int = 0
) -> list[TqError | None]:
    """Send the entries in one request, and return the error of each, or None if it was delivered."""
    errors: list[TqError | None] = [None] * len(entries)
    parent = entries[0].parent
    outcomes = _send(app.client, [(entry.data, waited_ms) for entry in entries], timeout_s, parent)
    for index, outcome in zip(cycle(range(len(entries))), outcomes):  # An atomic batch has many outcomes.
        if (error := outcome.error) is None:
            continue
        is_replayed = parent is not None and outcome.outcome == "conflict" and not is_key_conflict(error)
        if not is_replayed:
            errors[index] = errors[index] or error
    return errors


@attrs.frozen
class CommitOutbox:
    app: AppInterface
    transactions: list[ConnectionHandle]

    def write(self, entries: list[OutboxEntry]) -> Awaitable[None] | None:
        def submit_tq_tasks() -> None:  # Django logs a hook's error with the hook's name.
            send_or_report(self.app, entries)

        tasks: Tasks = [(entry.type, entry.id) for entry in entries]
        return self.transactions[0].run(
            partial(submit_on_commit, self.transactions, submit_tq_tasks, tasks, get_ident())
        )


def submit_on_commit(
    transactions: list[ConnectionHandle], submit: Callable[[], None], tasks: Tasks, caller: int, *, robust: bool = True
) -> None:
    """Register a hook whose tasks exist only in memory, and are reported if it is interrupted.

    The first transaction's handle must run this function. ``caller`` identifies the thread that has asked it to.
    """
    owner = caller if transactions[0].is_hidden else get_ident()
    hook = track_hook(submit, tasks, owner, is_robust=robust)
    after_commit([handle.connection for handle in transactions], hook, robust=robust)


def send_or_report(app: AppInterface, entries: list[OutboxEntry]) -> None:
    """Send the entries. Log those that fail, and then raise the first error for Django to report."""
    failures: dict[OutboxEntry, TqError] = {}
    sent = 0
    reject_if_testing(app)
    try:
        for request in split_into_requests(entries):
            errors = send_request(app, request, None)
            sent += len(request)
            failures |= {entry: error for entry, error in zip(request, errors, strict=True) if error}
    except TqError as error:
        failures |= dict.fromkeys(entries[sent:], error)
    # A log handler may wait for the same unavailable broker, so a large batch must not log a line for each task.
    lost: dict[tuple[str, TqError], list[str]] = {}
    for entry, failure in failures.items():
        lost.setdefault((entry.type, failure), []).append(entry.id)
    for (name, failure), ids in lost.items():
        report_unsubmitted(name, ", ".join(ids), failure)
    if failures and not is_in_log_handler():  # Django would pass the error to that handler again.
        raise next(iter(failures.values()))


def split_into_requests(entries: list[OutboxEntry]) -> list[list[OutboxEntry]]:
    """Group the entries into requests. An atomic batch needs its own."""
    batches: list[list[OutboxEntry]] = []
    free_bytes = 0
    for entry in entries:
        size = limits.MIB if is_atomic_batch(entry.data) else len(entry.data)
        if size > free_bytes or len(batches[-1]) == limits.BATCH_TASKS_MAX:
            batches.append([])
            free_bytes = limits.MIB
        batches[-1].append(entry)
        free_bytes -= size
    return batches
