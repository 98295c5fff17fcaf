"""A batch on a worker: one call of a handler for several tasks, its *items*.

The batch is one attempt for the executors, and occupies one slot. It has the ID and fence of its first item, which also
carries its charge for named limits. Each item is an attempt with its own lease and outcome, but without a slot.
"""

from typing import Any, NamedTuple, NoReturn

from tq import limits
from tq.attempt.charges import AttemptCharges
from tq.attempt.outcomes import ITEMIZED
from tq.durable.context import has_used_attempts
from tq.durable.retries import classify_error
from tq.errors import InvalidState
from tq.model.enums import FAIL, Reason
from tq.model.owners import merge_passed_on
from tq.model.programming_errors import PROGRAMMING_ERROR_NAMES
from tq.model.reports import FATAL_REASON
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.context import AttemptContext


class Item(NamedTuple):
    payload: bytes
    context: AttemptContext


class BatchContext(AttemptContext):
    """The context of a batch. Its public attributes are those of the first item.

    Attributes:
        items: All items that the broker has granted.
        passed: The items that the function receives, which excludes those with invalid arguments.
    """

    __slots__ = ("items", "passed")

    def __init__(self, items: list[Item]) -> None:
        first = items[0].context
        deadlines = [item.context.deadline for item in items]
        super().__init__(
            first.id_bytes,
            first.type,
            first.queue,
            first.attempt,
            first.crashes,
            first.fence,
            latest(deadlines),
            first.headers,
            None,
            first.channel,
            first.content_type,
            None,
            None,
            first.max_attempts,
            first.give_up_on,
        )
        self.items = self.passed = items
        self.inherited_tags = merge_passed_on([item.context.inherited_tags for item in items])
        self.side_state.omits_marks = first.side_state.omits_marks
        # The item with the latest deadline decides whether any is retried in time.
        backoff = items[deadlines.index(self.deadline)].context.side_state.backoff
        self.side_state.backoff = backoff if backoff is None or len(items) == 1 else backoff._replace(next_run=None)
        if first.charges is not None and first.charges.grant_field is not None:
            self.charges = AttemptCharges.from_grant(self, first.charges.grant_field)

    @property
    def item_ids(self) -> list[str]:
        return [item.context.id for item in self.passed]

    def will_retry(self, error: BaseException) -> bool:
        if len(self.items) > 1:
            kind, body = classify_error(error, self, self.give_up_on)
            if (
                kind == FAIL
                and _is_shared(self, failure := FailureBody.decode(body))
                and (failure.is_permanent or has_used_attempts(self) or _is_lasting_bug(self, failure))
            ):
                return True  # The broker halves the batch instead of failing its items.
        return super().will_retry(error)

    def cancel(self, *, lost: bool = False) -> None:
        super().cancel(lost=lost)
        for item in self.items:
            item.context.cancel(lost=lost)

    def checkpoint(self, data: bytes | None) -> NoReturn:
        self.reject("save a checkpoint")

    def acheckpoint(self, data: bytes | None) -> NoReturn:
        self.reject("save a checkpoint")

    def ensure_step_log(self) -> NoReturn:
        self.reject("run a step, sleep durably or await a task")

    def reject(self, action: str) -> NoReturn:
        """Raise ``InvalidState`` for an action that would store something for only the first item."""
        raise InvalidState(
            f"cannot {action} in the batch task {self.type}, because it runs several tasks, "
            "and a retry can have other ones. Move that work to an `@app.durable_task` that submits the items."
        )


def create_batch(items: list[RunningAttempt]) -> RunningAttempt:
    """Return the attempt that runs these items."""
    first = items[0]
    context = BatchContext([Item(item.payload, item.context) for item in items])
    batch = RunningAttempt(first.id, first.fence, b"", first.handler, context)
    batch.items, batch.timeout_ms = items, latest([item.timeout_ms for item in items])
    for item in items:
        item.batch = batch
    return batch


def latest(time_limits: list[Any]) -> Any:
    """Return the time limit of a batch, which runs as long as any item may. None means that there is no limit."""
    return None if None in time_limits else max(time_limits)


def split_outcome(attempt: RunningAttempt, outcome: AttemptOutcome) -> list[tuple[RunningAttempt, AttemptOutcome]]:
    """Pair each item of a batch with its outcome. Any other attempt is its own only item."""
    items = attempt.items or [attempt]
    if outcome.kind == ITEMIZED:
        return [(item, AttemptOutcome(*own)) for item, own in zip(items, outcome.body, strict=True)]
    if outcome.kind == FAIL and len(items) > 1:
        failure = FailureBody.decode(outcome.body)
        if _is_shared(attempt.context, failure):
            is_halved = failure.is_permanent or _is_lasting_bug(attempt.context, failure)
            outcome = AttemptOutcome(FAIL, failure._replace(is_shared=True, is_permanent=is_halved).encode())
    return [(item, outcome) for item in items]


def _is_shared(context: AttemptContext, failure: FailureBody) -> bool:
    """Return whether the broker may halve a failed batch, which only ``Fatal`` or a policy that retries may cause."""
    reason = failure.facts.no_retry_reason if failure.is_permanent and failure.facts is not None else ""
    has_given_up = failure.final_reason is Reason.PERMANENT and context.give_up_on is not None
    return reason == FATAL_REASON or not (has_given_up or context.max_attempts == 1)


def _is_lasting_bug(context: AttemptContext, failure: FailureBody) -> bool:
    """Return whether to halve a batch early, because one item's data is a likelier cause than an outage."""
    error_type, _message, _traceback = failure.error
    return context.attempt >= limits.ATTEMPTS_SHORT and error_type in PROGRAMMING_ERROR_NAMES
