"""One call of a step in a task: known from an earlier run, or to be made and remembered."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import Any, Final

import attrs

from tq.app.durable.early_submits import remember_noted
from tq.app.durable.serialization import again, decode, encode, packed
from tq.app.durable.step_identity import PLAIN, Identity
from tq.app.durable.step_keys import counted, digest
from tq.app.serialization.codecs import JsonCodec, invalid_result_message
from tq.app.serialization.typed_json import listed
from tq.app.task import BoundTask
from tq.client import specs
from tq.client.ids import to_text
from tq.client.specs import TaskSpec
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.enums import STEP_HEADER
from tq.model.step_record import Kind
from tq.verdicts import Fatal, Stopped, parts_of
from tq.worker.attempts.outcomes import raised
from tq.worker.context import Context
from tq.worker.durable.branches import BEFORE, STEP, Branch, Seen, branch_here, frames_of, was_cut
from tq.worker.durable.step_log import Found

TURNS: Final = 10
_NOTHING: Final = (None, type(None), Any)


class StepFailed(Fatal):
    """A step has run, and what it returned cannot be remembered."""

    __module__ = "tq.app.steps.call"  # Task errors and step records store this path.


class Operation:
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
        self.memory = context.remembering()
        if context.submitted is not None:
            remember_noted(context)
        self.name = name
        self._hint = hint
        self._promise: type | None = None  # it is declared as Iterable, or the like
        self._context = context
        self._codec = context.codec or PLAIN
        self._branch = branch_here(maker)
        self._found: Found | None = None
        self.key = counted(key, self.memory.count(key, owner))

    def step_id(self) -> bytes:
        """A hash of its key and its task."""
        return digest(self._context.id_bytes, self.key)

    @staticmethod
    def before() -> bytes:
        """What the last one in this branch is known by."""
        return BEFORE.get()

    def has_seen(self) -> bool:
        """Errors that are to be remembered now, as the function goes on. Raises Stopped."""
        return self.memory.has_seen(self._branch)

    def remember_seen(self) -> None:
        self.memory.remember_seen(self._branch)

    def is_known(self, *, is_step: bool = True) -> bool:
        """An earlier run has done it. is_step: the next one is known by it, too. What is only submitted is none: before
        the first step nobody knows that there will be one."""
        self._found = self.memory.ask(self.key)
        if is_step:
            BEFORE.set(self.key)
        return self._found is not None and self._found.step.kind is not Kind.BEGUN

    @property
    def kind(self) -> Kind | None:
        return None if self._found is None else self._found.step.kind

    @property
    def has_ended(self) -> bool:
        """In an earlier run, which went on after it."""
        return self.kind in (Kind.RESULT, Kind.ERROR, Kind.CUT)

    @property
    def ids(self) -> Sequence[bytes]:
        assert self._found is not None
        return self._found.step.ids

    @property
    def is_open(self) -> bool:
        """Nothing says how the wait has ended."""
        return self._found is None or self._found.step.is_open

    @property
    def has_failed(self) -> bool:
        """What it waits for has failed the function."""
        return self._found is not None and self._found.step.has_failed

    @property
    def known_ms(self) -> int:
        """Log time at which that was remembered."""
        assert self._found is not None
        return self._found.time_ms

    @property
    def was_cut(self) -> bool:
        return self.kind is Kind.CUT

    @property
    def ends_ms(self) -> int | None:
        """Log time at which the sleep or the wait is over."""
        assert self._found is not None
        return self._found.step.ends_ms(self._found.time_ms)

    def turns(self) -> Iterator[None]:
        """So many does the event loop take before this raises what it did. That may cut off other branches: they had
        come further before that happened, and shall again."""
        if self.kind is not Kind.ERROR:
            return
        idle, left = 0, self.memory.unasked
        while left and idle < TURNS:
            yield
            now = self.memory.unasked
            idle = idle + 1 if now == left else 0
            left = now

    def again(self) -> Any:
        """What it returned, or raised."""
        assert self._found is not None
        step = self._found.step
        if step.kind is not Kind.RESULT:
            raise again(self._codec, step)
        return self._decoded(step.content_type, step.result)

    def returned(self, value: Any) -> Any:
        """Remember it. Raises StepFailed."""
        hint = self._hint
        try:
            value = listed(value, self._promise)
            if value is None and hint in _NOTHING:
                content_type, data = "", None
            else:
                content_type, data = encode(self._codec, value, hint)
            given = self._decoded(content_type, data)
        except InvalidRequest as error:
            raise StepFailed(invalid_result_message(f"step {self.name}", error)) from error
        self._remember_result(content_type, data)
        return given

    def _remember_result(self, content_type: str, data: bytes | None) -> None:
        self.memory.write(step_record.result(self.key, self.name, self._ms, content_type, data))

    def _decoded(self, content_type: str, data: bytes | None) -> Any:
        return None if data is None else decode(self._codec, content_type, data, self._hint)

    def __enter__(self) -> None:
        """What is raised within is remembered when the function goes on after it."""
        self._begun_ms = self.memory.now_ms

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None or self._context.cancelled or any(isinstance(part, Stopped) for part in parts_of(error)):
            return
        self.memory.saw(self._seen(error))

    def _seen(self, error: BaseException) -> Seen:
        if was_cut(error):
            return Seen(step_record.cut(self.key, self.name, self._ms), error, self._branch, True, frames_of(error))
        _outcome, body = raised(error)
        said = body[0] if body.__class__ is list else [type(error).__qualname__, str(error), ""]
        row = step_record.error(self.key, self.name, self._ms, said, packed(self._codec, error))
        return Seen(row, error, self._branch, False, frames_of(error))

    def remember_begun(self, key: bytes, name: str, step_id: str, undo: TaskSpec) -> None:
        """Have it stored that something begins which this task undoes. step_id: as that sees it."""
        headers = {**(undo.headers or {}), STEP_HEADER: step_id}
        id = near(self._context.id_bytes, digest(self._context.id_bytes, key, b"undo"))
        part_of = b"" if key == self.key else self.key
        self.memory.write(
            step_record.begun(key, name, id, part_of), specs.encode(attrs.evolve(undo, headers=headers), id)
        )

    @property
    def _ms(self) -> int:
        return self.memory.now_ms - self._begun_ms


class Call(Operation):
    """Of a step."""

    def __init__(
        self,
        identity: Identity,
        context: Context,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        maker: Branch | None = None,
    ) -> None:
        key = identity.of(args, kwargs, BEFORE.get())
        definition = identity.definition
        is_plain = context.codec is None or isinstance(context.codec, JsonCodec)
        hint = identity.result_hint if is_plain else definition.result_hint
        super().__init__(context, identity.name, key, hint, identity.owner, maker)
        self._promise = definition.result_promise
        self._twin = self.memory.twins.called(key, self._branch)

    def _remember_result(self, content_type: str, data: bytes | None) -> None:
        super()._remember_result(content_type, data)
        if self.memory.twins.returned(self._twin, self.name, data):
            from tq.worker.log import tell_twins  # who only submits has no structlog

            tell_twins(self._context, self.name)

    def remember_undo(self, undo: BoundTask[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Have it stored, with the task that undoes it. Raises InvalidRequest."""
        if self.kind is not Kind.BEGUN:
            self.remember_begun(self.key, self.name, to_text(self.step_id()), undo.spec(*args, **kwargs))

    def __enter__(self) -> None:
        """Round the function."""
        self.memory.begin()
        self._begun_ms = self.memory.now_ms
        self._twin.is_running = True
        self._token = STEP.set(self.step_id)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            super().__exit__(kind, error, trace)
        finally:
            STEP.reset(self._token)
            self._twin.is_running = False
            self.memory.end()


def near(id: bytes, key: bytes) -> bytes:
    """An id made of ``key``, near the other one in time, as lists are in the order of ids."""
    return id[:6] + key[6:]
