"""One durable operation in one run of a task: finding its record, replaying it, or recording its outcome."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import Any, Final

import attrs

from tq.app.durable.early_submits import record_early_submissions
from tq.app.durable.serialization import decode, encode, pack_error, restore_error
from tq.app.durable.step_identity import JSON_CODEC, StepIdentity
from tq.app.durable.step_keys import digest, occurrence_key
from tq.app.serialization.codecs import JsonCodec, invalid_result_message
from tq.app.serialization.typed_json import materialize
from tq.app.task import BoundTask
from tq.client import specs
from tq.client.ids import to_text
from tq.client.specs import TaskSpec
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.enums import STEP_HEADER
from tq.model.step_record import Kind
from tq.verdicts import Fatal, Stopped, parts_of
from tq.worker.attempts.outcomes import outcome_of_error
from tq.worker.context import Context
from tq.worker.durable.branches import (
    CURRENT_STEP,
    PREVIOUS_STEP_KEY,
    Branch,
    PendingError,
    current_branch,
    is_cancellation,
    reachable_frames,
)
from tq.worker.durable.step_log import StoredStep

IDLE_TURNS_MAX: Final = 10
_NONE_HINTS: Final = (None, type(None), Any)


class StepFailed(Fatal):
    """A step ran, but its result cannot be serialized."""

    __module__ = "tq.app.steps.call"  # Task errors and step records store this path.


class DurableOperation:
    """A step call, sleep, wait or submission whose outcome is kept in the task's step log.

    Call ``find_record`` first. The properties then describe what earlier runs recorded. Perform a new operation inside
    a ``with`` block, so that its errors are recorded.

    Attributes:
        key: The operation's identifier within its task. Equal calls get different keys, by order of occurrence.
    """

    def __init__(
        self,
        context: Context,
        name: str,
        key: bytes,
        hint: Any = None,
        owner: object = None,
        creator_branch: Branch | None = None,
    ) -> None:
        """Create the operation, and start the task's step log if this is its first one.

        Args:
            hint: The type of the result.
            owner: The function's module or instance, used to detect different functions with the same key.
            creator_branch: The branch that created the step, if it was created inside a task.
        """
        self.step_log = context.ensure_step_log()
        if context.early_submissions is not None:
            record_early_submissions(context)
        self.name = name
        self._hint = hint
        self._iterable_type: type | None = None  # Set if the result is declared as `Iterable` or similar.
        self._context = context
        self._codec = context.codec or JSON_CODEC
        self._branch = current_branch(creator_branch)
        self._record: StoredStep | None = None
        self.key = occurrence_key(key, self.step_log.count_call(key, owner))

    def step_id(self) -> bytes:
        """Return an ID that is unique to this operation in this task, and the same in every replay."""
        return digest(self._context.id_bytes, self.key)

    @staticmethod
    def previous_key() -> bytes:
        """Return the key of the previous step in the current branch."""
        return PREVIOUS_STEP_KEY.get()

    def has_seen_errors(self) -> bool:
        """Return whether this branch has handled errors that are not recorded yet. Raises ``Stopped`` if the run is
        over.
        """
        return self.step_log.has_seen_errors(self._branch)

    def record_seen_errors(self) -> None:
        """Record the errors that this branch has handled, so that a replay takes the same path."""
        self.step_log.record_seen_errors(self._branch)

    def find_record(self, *, is_step: bool = True) -> bool:
        """Look up this operation in the step log, and return whether an earlier run performed it.

        With ``is_step``, this key also becomes the previous key for the next step. A plain submission must not do that,
        because it can happen before the task is known to be durable.
        """
        self._record = self.step_log.look_up(self.key)
        if is_step:
            PREVIOUS_STEP_KEY.set(self.key)
        return self._record is not None and self._record.step.kind is not Kind.BEGUN

    @property
    def kind(self) -> Kind | None:
        """The kind of the stored record, or None if there is no record."""
        return None if self._record is None else self._record.step.kind

    @property
    def has_outcome(self) -> bool:
        """Whether an earlier run recorded a result, an error or a cancellation for this operation."""
        return self.kind in (Kind.RESULT, Kind.ERROR, Kind.CUT)

    @property
    def ids(self) -> Sequence[bytes]:
        """The IDs of the tasks and groups in the stored record."""
        assert self._record is not None
        return self._record.step.ids

    @property
    def is_open(self) -> bool:
        """Whether the step log does not yet show that this wait has ended."""
        return self._record is None or self._record.step.is_open

    @property
    def has_failed(self) -> bool:
        """Whether the awaited task's failure caused an earlier run to fail."""
        return self._record is not None and self._record.step.has_failed

    @property
    def recorded_ms(self) -> int:
        """The log time at which the record was stored."""
        assert self._record is not None
        return self._record.time_ms

    @property
    def was_interrupted(self) -> bool:
        """Whether the event loop cancelled this operation in an earlier run, for example because of a timeout."""
        return self.kind is Kind.CUT

    @property
    def ends_ms(self) -> int | None:
        """The log time at which the sleep ends or the wait times out, or None if there is no limit."""
        assert self._record is not None
        return self._record.step.ends_ms(self._record.time_ms)

    def catch_up_turns(self) -> Iterator[None]:
        """Yield once for each turn that the event loop should take before a recorded error is raised again.

        The error may cancel concurrent branches. They had made progress before the original error, so they must be able
        to replay that progress first. The iteration ends when all steps are replayed, or after ``IDLE_TURNS_MAX`` turns
        without progress.
        """
        if self.kind is not Kind.ERROR:
            return
        idle_turns, unreplayed = 0, self.step_log.unreplayed_count
        while unreplayed and idle_turns < IDLE_TURNS_MAX:
            yield
            still_unreplayed = self.step_log.unreplayed_count
            idle_turns = idle_turns + 1 if still_unreplayed == unreplayed else 0
            unreplayed = still_unreplayed

    def replay(self) -> Any:
        """Return the recorded result, or raise the recorded error."""
        assert self._record is not None
        record = self._record.step
        if record.kind is not Kind.RESULT:
            raise restore_error(self._codec, record)
        return self._decode_result(record.content_type, record.result)

    def record_result(self, value: Any) -> Any:
        """Record a result, and return it as deserialized, so that the first run sees the same value as a replay.

        Raises ``StepFailed`` if the result cannot be serialized.
        """
        hint = self._hint
        try:
            value = materialize(value, self._iterable_type)
            if value is None and hint in _NONE_HINTS:
                content_type, data = "", None
            else:
                content_type, data = encode(self._codec, value, hint)
            stored_value = self._decode_result(content_type, data)
        except InvalidRequest as error:
            raise StepFailed(invalid_result_message(f"step {self.name}", error)) from error
        self._write_result(content_type, data)
        return stored_value

    def _write_result(self, content_type: str, data: bytes | None) -> None:
        self.step_log.append(step_record.encode_result(self.key, self.name, self._elapsed_ms, content_type, data))

    def _decode_result(self, content_type: str, data: bytes | None) -> Any:
        return None if data is None else decode(self._codec, content_type, data, self._hint)

    def __enter__(self) -> None:
        """Start the operation. An error inside the block is recorded later, if the task function continues past it."""
        self._started_ms = self.step_log.now_ms

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None or self._context.cancelled or any(isinstance(part, Stopped) for part in parts_of(error)):
            return
        self.step_log.add_pending_error(self._describe_error(error))

    def _describe_error(self, error: BaseException) -> PendingError:
        """Build the record for an error or cancellation, which stays pending until the task function handles it."""
        if is_cancellation(error):
            return PendingError(
                step_record.encode_cut(self.key, self.name, self._elapsed_ms),
                error,
                self._branch,
                True,
                reachable_frames(error),
            )
        _outcome, body = outcome_of_error(error)
        error_fields = body[0] if body.__class__ is list else [type(error).__qualname__, str(error), ""]
        record = step_record.encode_error(
            self.key, self.name, self._elapsed_ms, error_fields, pack_error(self._codec, error)
        )
        return PendingError(record, error, self._branch, False, reachable_frames(error))

    def record_start(self, key: bytes, name: str, step_id: str, undo: TaskSpec) -> None:
        """Record that an action with a compensation is starting, together with the ``undo`` task to submit for it.

        The compensation sees ``step_id`` as its ``current().step_id``.
        """
        headers = {**(undo.headers or {}), STEP_HEADER: step_id}
        undo_id = id_with_same_time(self._context.id_bytes, digest(self._context.id_bytes, key, b"undo"))
        parent_key = b"" if key == self.key else self.key
        self.step_log.append(
            step_record.encode_begun(key, name, undo_id, parent_key),
            specs.encode(attrs.evolve(undo, headers=headers), undo_id),
        )

    @property
    def _elapsed_ms(self) -> int:
        return self.step_log.now_ms - self._started_ms


class StepCall(DurableOperation):
    """One call of a ``@step`` function."""

    def __init__(
        self,
        identity: StepIdentity,
        context: Context,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        creator_branch: Branch | None = None,
    ) -> None:
        key = identity.key_for(args, kwargs, PREVIOUS_STEP_KEY.get())
        definition = identity.definition
        uses_json = context.codec is None or isinstance(context.codec, JsonCodec)
        hint = identity.result_hint if uses_json else definition.result_hint
        super().__init__(context, identity.name, key, hint, identity.owner, creator_branch)
        self._iterable_type = definition.result_iterable_type
        self._tracked_call = self.step_log.ambiguous_calls.record_call(key, self._branch)

    def _write_result(self, content_type: str, data: bytes | None) -> None:
        """Append the result, and warn if a replay could confuse it with the result of an equal concurrent call."""
        super()._write_result(content_type, data)
        if self.step_log.ambiguous_calls.record_result(self._tracked_call, self.name, data):
            from tq.worker.log import warn_ambiguous_calls  # Submit-only installations lack structlog.

            warn_ambiguous_calls(self._context, self.name)

    def record_undo(self, undo: BoundTask[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Record the step's start and its compensation, unless an earlier run did. Raises ``InvalidRequest``."""
        if self.kind is not Kind.BEGUN:
            self.record_start(self.key, self.name, to_text(self.step_id()), undo.spec(*args, **kwargs))

    def __enter__(self) -> None:
        """Mark the step as running while its function executes."""
        self.step_log.begin_step()
        self._started_ms = self.step_log.now_ms
        self._tracked_call.is_running = True
        self._token = CURRENT_STEP.set(self.step_id)

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            super().__exit__(exc_type, error, traceback)
        finally:
            CURRENT_STEP.reset(self._token)
            self._tracked_call.is_running = False
            self.step_log.end_step()


def id_with_same_time(task_id: bytes, key: bytes) -> bytes:
    """Return an ID with the timestamp of ``task_id`` and the rest of ``key``.

    Tasks are listed in ID order, so this keeps a derived task next to its parent.
    """
    return task_id[:6] + key[6:]
