"""One call of a step in a task: known from an earlier run, or to be made and remembered."""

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
    """A step has run, and what it returned cannot be remembered."""

    __module__ = "tq.app.steps.call"  # Task errors and step records store this path.


class DurableOperation:
    """Something that a function does once: a step, or a wait.

    Attributes:
        key: what it is known by in its task.
    """

    def __init__(
        self,
        context: Context,
        name: str,
        key: bytes,
        hint: Any = None,
        owner: object = None,
        maker: Branch | None = None,
    ) -> None:
        """hint: type of its result. owner: of the function. maker: the branch that has made the step, if a
        handler did."""
        self.step_log = context.remembering()
        if context.submitted is not None:
            record_early_submissions(context)
        self.name = name
        self._hint = hint
        self._iterable_type: type | None = None  # it is declared as Iterable, or the like
        self._context = context
        self._codec = context.codec or JSON_CODEC
        self._branch = current_branch(maker)
        self._record: StoredStep | None = None
        self.key = occurrence_key(key, self.step_log.count_call(key, owner))

    def step_id(self) -> bytes:
        """A hash of its key and its task."""
        return digest(self._context.id_bytes, self.key)

    @staticmethod
    def previous_key() -> bytes:
        """What the last one in this branch is known by."""
        return PREVIOUS_STEP_KEY.get()

    def has_seen_errors(self) -> bool:
        """Errors that are to be remembered now, as the function goes on. Raises Stopped."""
        return self.step_log.has_seen_errors(self._branch)

    def record_seen_errors(self) -> None:
        self.step_log.record_seen_errors(self._branch)

    def find_record(self, *, is_step: bool = True) -> bool:
        """An earlier run has done it. is_step: the next one is known by it, too. What is only submitted is none: before
        the first step nobody knows that there will be one."""
        self._record = self.step_log.look_up(self.key)
        if is_step:
            PREVIOUS_STEP_KEY.set(self.key)
        return self._record is not None and self._record.step.kind is not Kind.BEGUN

    @property
    def kind(self) -> Kind | None:
        return None if self._record is None else self._record.step.kind

    @property
    def has_outcome(self) -> bool:
        """In an earlier run, which went on after it."""
        return self.kind in (Kind.RESULT, Kind.ERROR, Kind.CUT)

    @property
    def ids(self) -> Sequence[bytes]:
        assert self._record is not None
        return self._record.step.ids

    @property
    def is_open(self) -> bool:
        """Nothing says how the wait has ended."""
        return self._record is None or self._record.step.is_open

    @property
    def has_failed(self) -> bool:
        """What it waits for has failed the function."""
        return self._record is not None and self._record.step.has_failed

    @property
    def recorded_ms(self) -> int:
        """Log time at which that was remembered."""
        assert self._record is not None
        return self._record.time_ms

    @property
    def was_interrupted(self) -> bool:
        return self.kind is Kind.CUT

    @property
    def ends_ms(self) -> int | None:
        """Log time at which the sleep or the wait is over."""
        assert self._record is not None
        return self._record.step.ends_ms(self._record.time_ms)

    def catch_up_turns(self) -> Iterator[None]:
        """So many does the event loop take before this raises what it did. That may cut off other branches: they had
        come further before that happened, and shall again."""
        if self.kind is not Kind.ERROR:
            return
        idle, left = 0, self.step_log.unreplayed_count
        while left and idle < IDLE_TURNS_MAX:
            yield
            now = self.step_log.unreplayed_count
            idle = idle + 1 if now == left else 0
            left = now

    def replay(self) -> Any:
        """What it returned, or raised."""
        assert self._record is not None
        step = self._record.step
        if step.kind is not Kind.RESULT:
            raise restore_error(self._codec, step)
        return self._decode_result(step.content_type, step.result)

    def record_result(self, value: Any) -> Any:
        """Remember it. Raises StepFailed."""
        hint = self._hint
        try:
            value = materialize(value, self._iterable_type)
            if value is None and hint in _NONE_HINTS:
                content_type, data = "", None
            else:
                content_type, data = encode(self._codec, value, hint)
            given = self._decode_result(content_type, data)
        except InvalidRequest as error:
            raise StepFailed(invalid_result_message(f"step {self.name}", error)) from error
        self._write_result(content_type, data)
        return given

    def _write_result(self, content_type: str, data: bytes | None) -> None:
        self.step_log.append(step_record.encode_result(self.key, self.name, self._elapsed_ms, content_type, data))

    def _decode_result(self, content_type: str, data: bytes | None) -> Any:
        return None if data is None else decode(self._codec, content_type, data, self._hint)

    def __enter__(self) -> None:
        """What is raised within is remembered when the function goes on after it."""
        self._started_ms = self.step_log.now_ms

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None or self._context.cancelled or any(isinstance(part, Stopped) for part in parts_of(error)):
            return
        self.step_log.add_pending_error(self._describe_error(error))

    def _describe_error(self, error: BaseException) -> PendingError:
        if is_cancellation(error):
            return PendingError(
                step_record.encode_cut(self.key, self.name, self._elapsed_ms),
                error,
                self._branch,
                True,
                reachable_frames(error),
            )
        _outcome, body = outcome_of_error(error)
        said = body[0] if body.__class__ is list else [type(error).__qualname__, str(error), ""]
        row = step_record.encode_error(self.key, self.name, self._elapsed_ms, said, pack_error(self._codec, error))
        return PendingError(row, error, self._branch, False, reachable_frames(error))

    def record_start(self, key: bytes, name: str, step_id: str, undo: TaskSpec) -> None:
        """Have it stored that something begins which this task undoes. step_id: as that sees it."""
        headers = {**(undo.headers or {}), STEP_HEADER: step_id}
        id = id_with_same_time(self._context.id_bytes, digest(self._context.id_bytes, key, b"undo"))
        part_of = b"" if key == self.key else self.key
        self.step_log.append(
            step_record.encode_begun(key, name, id, part_of), specs.encode(attrs.evolve(undo, headers=headers), id)
        )

    @property
    def _elapsed_ms(self) -> int:
        return self.step_log.now_ms - self._started_ms


class StepCall(DurableOperation):
    """Of a step."""

    def __init__(
        self,
        identity: StepIdentity,
        context: Context,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        maker: Branch | None = None,
    ) -> None:
        key = identity.key_for(args, kwargs, PREVIOUS_STEP_KEY.get())
        definition = identity.definition
        is_plain = context.codec is None or isinstance(context.codec, JsonCodec)
        hint = identity.result_hint if is_plain else definition.result_hint
        super().__init__(context, identity.name, key, hint, identity.owner, maker)
        self._iterable_type = definition.result_iterable_type
        self._tracked_call = self.step_log.ambiguous_calls.record_call(key, self._branch)

    def _write_result(self, content_type: str, data: bytes | None) -> None:
        super()._write_result(content_type, data)
        if self.step_log.ambiguous_calls.record_result(self._tracked_call, self.name, data):
            from tq.worker.log import warn_ambiguous_calls  # who only submits has no structlog

            warn_ambiguous_calls(self._context, self.name)

    def record_undo(self, undo: BoundTask[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Have it stored, with the task that undoes it. Raises InvalidRequest."""
        if self.kind is not Kind.BEGUN:
            self.record_start(self.key, self.name, to_text(self.step_id()), undo.spec(*args, **kwargs))

    def __enter__(self) -> None:
        """Round the function."""
        self.step_log.begin_step()
        self._started_ms = self.step_log.now_ms
        self._tracked_call.is_running = True
        self._token = CURRENT_STEP.set(self.step_id)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            super().__exit__(kind, error, trace)
        finally:
            CURRENT_STEP.reset(self._token)
            self._tracked_call.is_running = False
            self.step_log.end_step()


def id_with_same_time(id: bytes, key: bytes) -> bytes:
    """An id made of ``key``, near the other one in time, as lists are in the order of ids."""
    return id[:6] + key[6:]
