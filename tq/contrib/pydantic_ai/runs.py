"""The agent runs that are in progress, and the keys that identify their steps.

Every step has two keys. The first describes its content: a model request's messages, or a tool call's ID. In a plain
task it must stay equal to the key of tq 0.3.0. The second key is the step's position in the agent run, which still
matches after the instructions, the model or a timestamp in the messages have changed.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import anyio
import attrs
from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import BinaryContent, RunContext, UnexpectedModelBehavior

from tq.durable.operations.keys import digest, occurrence_key
from tq.durable.operations.step_call import reject_result
from tq.durable.replay.branches import PREVIOUS_STEP_KEY, STARTED_OPERATIONS
from tq.serialization.json_values import dump_canonical_json
from tq.serialization.set_order import reorder_json, sorting_random_sets
from tq.util.running_task import CURRENT_STEP
from tq.worker.context import CURRENT, AttemptContext

RunKey = Callable[[RunContext[Any]], object] | str | int
_VOLATILE_FIELDS: Final = frozenset({"timestamp", "run_id", "conversation_id"})
"""The message fields that differ on each replay, and therefore must not be part of a step's key."""
_ANY: Final[TypeAdapter[Any]] = TypeAdapter(Any, config=ConfigDict(ser_json_bytes="base64"))


def task_context() -> AttemptContext | None:
    """Return the context of the running task, or None outside a task.

    A step function that is called directly, outside a worker, gets a placeholder context. The placeholder has no queue,
    and gives None too.
    """
    context = CURRENT.get(None)
    return context if context is not None and context.queue else None


def recording_context() -> AttemptContext | None:
    """Return the context of the task that would record a step here, or None outside a task and inside a step."""
    return task_context() if CURRENT_STEP.get() is None else None


@contextmanager
def keep_previous_step() -> Iterator[None]:
    """Run the block's steps without letting them affect the keys of later steps.

    A replay finds a stored step by its key. The key of a sleep, or of a step without arguments, is derived from the key
    of the previous step, which each step leaves in ``PREVIOUS_STEP_KEY``. That variable is restored after the block.

    This is for operations that tq 0.3.0 did not record as steps. If they now counted as the previous step, later keys
    would differ from those in histories that 0.3.0 wrote.
    """
    previous = PREVIOUS_STEP_KEY.get()
    try:
        yield
    finally:
        PREVIOUS_STEP_KEY.set(previous)


def describe(value: object) -> Any:
    """Convert a value to JSON for use in a step's key, by which a replay finds the stored step.

    An object that Pydantic cannot serialize is represented by its class name.
    """
    return strip_volatile_fields(_to_json(value, fallback=lambda item: type(item).__qualname__))


def _to_json(value: object, **options: Any) -> Any:
    def dump(each: object) -> Any:
        return _ANY.dump_python(each, mode="json", **options)

    with sorting_random_sets():
        return reorder_json(value, dump(value), dump)


def strip_volatile_fields(value: Any) -> Any:
    """Return a copy of JSON-encoded model messages without the fields that differ on each replay."""
    if isinstance(value, dict):
        return {key: strip_volatile_fields(item) for key, item in value.items() if key not in _VOLATILE_FIELDS}
    return [strip_volatile_fields(item) for item in value] if isinstance(value, list) else value


@attrs.define
class Run:
    """One agent run.

    Attributes:
        subject: The digest of the user prompt or key.
        identity: The digest of the agent's name, the subject, and the number of earlier runs with the same two.
        has_explicit_key: Whether the subject comes from the ``key`` option instead of the prompt.
        first_request_key: The history key of the run's first answered model request, once ``anchor`` has set it.
        running_tools: For each tool call in progress, its number of model requests so far and an event for its end.
        last_response: The step key and name of the latest answered model request, or None.
        later_operations: The names of the durable operations that the run has started since that response.
    """

    subject: bytes
    identity: bytes
    has_explicit_key: bool = False
    first_request_key: bytes | None = None
    running_tools: list[tuple[int, anyio.Event]] = attrs.Factory(list)
    last_response: tuple[bytes, str] | None = None
    later_operations: list[str] = attrs.Factory(list)

    def anchor(self, request_key: bytes) -> None:
        """From now on, identify this agent run by ``request_key``, the step key of its first model request.

        Until then, the run is identified by its prompt. If a deploy changes the prompt, a replay finds none of the
        stored steps, and the task pauses at its first request. An operator can then assign the stored response to that
        request, which also gives it the stored key. All later steps derive their keys from that key, so they match
        without further pauses.

        A run for which the user passed ``key`` keeps that identity, because runs with different keys can send equal
        requests.
        """
        if self.first_request_key is None and not self.has_explicit_key:
            self.first_request_key = request_key

    def position(self, ctx: RunContext[Any], kind: str) -> bytes:
        """Return a hash of this agent run and of the point that it has reached, as a fallback key for a step.

        ``kind`` names the operation, such as "model" or "tool search". A replay uses the hash to find the stored step
        if the step's content has changed. Steps with the same hash, such as retries of one request, are distinguished
        by their order.
        """
        return _hash_position(self.first_request_key or self.identity, ctx, kind)

    def unanchored_position(self, ctx: RunContext[Any], kind: str) -> bytes:
        """Like ``position``, but the result is the same before and after ``anchor`` has been called."""
        return _hash_position(self.identity, ctx, kind)


def _hash_position(run_key: bytes, ctx: RunContext[Any], kind: str) -> bytes:
    return digest(run_key, dump_canonical_json([kind, ctx.run_step, ctx.tool_call_id]))


class Runs:
    """The runs of the agents that share one ``Steps`` object."""

    def __init__(self, key: RunKey | None) -> None:
        # The user's ``key`` option, which identifies a run instead of its prompt, or None.
        self._key = key
        # The runs in progress, by the identity of their task's context and Pydantic AI's run ID.
        self._active: dict[tuple[int, str | None], Run] = {}

    @contextmanager
    def track(self, ctx: RunContext[Any]) -> Iterator[None]:
        """Register an agent run for the duration of the block, so that its steps can look up the run's state.

        A task may run the same agent with the same prompt several times. The run's identity includes its occurrence
        number, so that each run has its own steps. Nothing is registered if steps are not being recorded.

        If the run fails because the model's response is invalid, the task's next attempt requests a new one.
        """
        context = recording_context()
        if context is None:
            yield
            return
        run = self._create(ctx)
        # ``count_call`` returns how many runs with this identity the task has started before.
        run.identity = occurrence_key(run.identity, context.ensure_step_log().count_call(run.identity, None))
        key = (id(context), ctx.run_id)
        self._active[key] = run
        collectors = STARTED_OPERATIONS.get()
        STARTED_OPERATIONS.set((*collectors, run.later_operations))
        try:
            yield
        except UnexpectedModelBehavior as error:
            if run.last_response is not None:
                reject_result(
                    context.ensure_step_log(), *run.last_response, error, can_replace=not run.later_operations
                )
            raise
        finally:
            STARTED_OPERATIONS.set(collectors)
            self._active.pop(key, None)

    def get(self, ctx: RunContext[Any]) -> Run:
        """Return the state of the agent run that ``ctx`` belongs to.

        The state holds the hashes from which the keys of the run's steps are derived. If no task is recording steps, no
        keys are needed, so the result is an empty placeholder. A run that is still being set up is not registered yet,
        so each call builds a new state for it.
        """
        context = recording_context()
        if context is None:
            return Run(b"", b"")
        return self._active.get((id(context), ctx.run_id)) or self._create(ctx)

    def _create(self, ctx: RunContext[Any]) -> Run:
        """Create the state of an agent run, with hashes that identify the run in a replay."""
        if self._key is not None:
            value = _to_json(self._key(ctx) if callable(self._key) else self._key)
        elif ctx.prompt is None or isinstance(ctx.prompt, str):
            value = ctx.prompt
        else:
            value = describe([item.data if isinstance(item, BinaryContent) else item for item in ctx.prompt])
        subject = digest(dump_canonical_json(value))
        agent_name = ctx.agent.name if ctx.agent is not None else None
        return Run(subject, digest(b"agent\0", subject, dump_canonical_json(agent_name)), self._key is not None)
