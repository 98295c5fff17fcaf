"""Recognizes a repeated request that the brokers report as a conflict because its bytes differ.

The brokers compare the encoded payload of a submission that reuses an ID or idempotency key. Equal arguments can have
different payloads, because of a cipher's nonce, a rotated key or a new default. After a conflict, the submitter fetches
the existing payload and compares the values (``identity.py``). If they are equal, it submits again with that payload,
so that the brokers still compare the options. It does the same with the earlier ``timeout``, ``retry`` and
``result_ttl`` if a deploy has changed their declaration.

The original payload is gone if the task was purged or has continued as new, and an API key may not be allowed to read
it. With a randomized codec, the conflict then proves nothing, so the ID or key alone decides.

Rejected alternative: sending a digest of the values for the brokers to compare. It would need a new log format and a
hash key that all clients share, and it would not match the tasks of older clients.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Never, Protocol

import attrs

from tq.attempt.logger import get_log
from tq.attempt.state import AttemptState
from tq.calls.definition import TaskCall
from tq.calls.effects import Effects, client_call
from tq.calls.identity import Identity, identify_value
from tq.calls.interfaces import AppInterface
from tq.client.ids import TaskId, to_bytes
from tq.client.models import Submitted, TaskInfo
from tq.client.specs import Retry, TaskSpec
from tq.client.sync_client import Client
from tq.errors import BatchRefused, Conflict, InvalidRequest, NotFound, PermissionDenied, TqError
from tq.model.enums import PART_PAYLOAD, PART_RESULT, RUN_HEADER, VARIABLE_PAYLOAD_HEADER
from tq.model.key_errors import is_key_conflict
from tq.serialization.codecs import JSON, Codec
from tq.serialization.coercion import call_coercing, coerce
from tq.serialization.custom_codecs import guarded, is_randomized, may_store_defaults
from tq.serialization.enum_names import without_checksums
from tq.serialization.json_options import KEY_FORM_WITH_DEFAULTS, force_options
from tq.serialization.model_defaults import mark_tags
from tq.serialization.nested_values import differ_in_class
from tq.serialization.set_order import SetOrder, ordering_sets
from tq.util.running_task import CURRENT_CONTEXT

Send = Callable[[list[TaskSpec]], Effects[list[Submitted]]]
"""Submits tasks, and returns their outcomes followed by those of any groups. It may raise ``BatchRefused``."""


class CompletionMethod[T](Protocol):
    """``Client.complete`` or ``Client.settle``."""

    def __call__(self, client: Never, promise: TaskId | TaskSpec, result: bytes, /, *, content_type: str) -> T: ...


def submit_one(app: AppInterface, spec: TaskSpec, call: TaskCall, conflict: Conflict) -> Effects[Submitted]:
    """Return the outcome of a single submission that was rejected with ``conflict``, or raise if it is no repeat."""
    resolution = yield from _resolve(app, spec, call, conflict)
    if resolution is None:
        raise conflict
    return (
        resolution
        if isinstance(resolution, Submitted)
        else (yield from client_call(app, Client.submit_spec, resolution))
    )


def submit_batch(
    app: AppInterface, specs: Sequence[TaskSpec], calls: Sequence[TaskCall | None], send: Send, *, may_omit: bool = True
) -> Effects[list[Submitted]]:
    """Submit tasks with ``send``, and report the repeated ones as duplicates.

    Args:
        calls: The call of each spec, or None for a spec whose conflict the caller handles itself.
        may_omit: Whether a known duplicate may be left out of an atomic batch, because nothing refers to it.
    """
    outcomes: dict[int, Submitted] = {}
    pending = dict(enumerate(specs))
    checked: set[int] = set()
    while True:  # Each further round checks at least one more spec.
        refusal = None
        try:
            items = yield from send(list(pending.values()))
        except BatchRefused as error:
            items, refusal = error.items, error
        outcomes.update(zip(pending, items, strict=False))
        resolutions: dict[int, TaskSpec | Submitted] = {}
        conflicts = [index for index in pending if outcomes[index].outcome == "conflict" and index not in checked]
        # The brokers report the earlier policy for only the first conflicts of a request, so the others are sent again.
        if edited := [at for at in conflicts if calls[at] and earlier_policy(app, pending[at], outcomes[at].error)]:
            resolutions, conflicts = {index: pending[index] for index in conflicts}, edited
        for index in conflicts:
            checked.add(index)
            call, conflict = calls[index], outcomes[index].error
            if call is not None and conflict is not None:
                resolution = yield from _resolve(app, pending[index], call, conflict)
                if isinstance(resolution, TaskSpec) or (resolution is not None and may_omit):
                    resolutions[index] = resolution
        if not resolutions:
            items = [*outcomes.values(), *items[len(pending) :]]
            if refusal is None:
                return items
            refusal.items = items
            raise refusal
        # Nothing of a refused batch was submitted.
        unsent = {**pending, **resolutions} if refusal is not None else resolutions
        outcomes |= {index: item for index, item in unsent.items() if isinstance(item, Submitted)}
        pending = {index: item for index, item in unsent.items() if isinstance(item, TaskSpec)}
        if not pending:
            return list(outcomes.values())


def has_same_call(task: TaskInfo, call: TaskCall) -> bool:
    """Return whether an existing task, which was fetched with its payload, has the type and arguments of ``call``."""
    definition = call.definition
    if task.type != definition.name:
        return False
    bound, hints = call.bind()
    try:
        existing = guarded(definition.codec).decode(task.payload or b"", task.content_type or "", hints)
        identify = definition.argument_rule.identify
        bound = call_coercing(guarded(definition.codec).encode, bound, hints)[0]  # These are the values that were sent.
        return _are_same(definition.codec, existing, bound, lambda each: identify(coerce(each, hints), hints))
    except OSError:
        raise
    except Exception:  # noqa: BLE001  # A payload that the codec cannot read or compare belongs to another call.
        return False


def complete_promise[T](
    app: AppInterface, method: CompletionMethod[T], promise: TaskId | TaskSpec, codec: Codec, value: Any, hint: Any
) -> Effects[T]:
    """Supply a promise's value with ``method``, and return its result. An equal value is no conflict."""
    value, (content_type, data) = call_coercing(guarded(codec).encode, value, hint)
    result: T
    try:
        result = yield from client_call(app, method, promise, data, content_type=content_type)
    except Conflict as conflict:
        id = promise.id if isinstance(promise, TaskSpec) else promise
        assert id is not None  # The spec of a promise has the ID that is derived from its key.
        try:
            task = yield from client_call(app, Client.get, id, parts=PART_RESULT, linearizable=True)
            if task.state != "completed" or task.result is None:
                raise
            content_type, data = task.result_content_type or "", task.result
            existing = guarded(codec).decode(data, content_type, hint)
            if not _are_same(codec, existing, value, lambda each: identify_value(each, hint)):
                raise
        except InvalidRequest, NotFound, PermissionDenied, RecursionError:  # The existing value cannot be compared.
            raise conflict from None
        result = yield from client_call(app, method, promise, data, content_type=content_type)
    return result


def _are_same(codec: Codec, existing: Any, value: Any, identify: Callable[[Any], Identity]) -> bool:
    """Compare a decoded value with a new one, whose generated defaults are unset even if ``existing`` stores them."""
    # An identity omits default fields, which may be all that tells two classes apart.
    if differ_in_class(existing, value):
        return False
    try:
        # Only one of the values may have been sent with `tag_unions`.
        return _have_same_identity(codec, mark_tags(existing), mark_tags(value), identify)
    except InvalidRequest:  # Some models cannot be read back with their tags, and are always sent without them.
        return _have_same_identity(codec, existing, value, identify)


def _have_same_identity(codec: Codec, existing: Any, value: Any, identify: Callable[[Any], Identity]) -> bool:
    with ordering_sets(SetOrder.SORTED):
        if may_store_defaults(value):
            # A custom codec may not use the option, and so may accept a model that cannot be sent with it.
            with force_options(KEY_FORM_WITH_DEFAULTS), suppress(InvalidRequest):
                if identify(existing).matches(identify(value)):
                    return True
        return identify(existing).matches(identify(value))


def _resolve(
    app: AppInterface, spec: TaskSpec, call: TaskCall, conflict: TqError
) -> Effects[TaskSpec | Submitted | None]:
    """Return the spec to submit instead, or the outcome of a known duplicate, or None if the conflict is real."""
    if is_key_conflict(conflict):
        return None
    resolution = yield from _resolve_payload(app, spec, call, conflict)
    if isinstance(resolution, Submitted) or not (policy := earlier_policy(app, spec, conflict)):
        return resolution
    return attrs.evolve(resolution or spec, **policy)


def _resolve_payload(
    app: AppInterface, spec: TaskSpec, call: TaskCall, conflict: TqError
) -> Effects[TaskSpec | Submitted | None]:
    id = conflict.detail.get("id")
    if id is None or spec.promise:
        return None
    task: TaskInfo | None = None
    try:
        task = yield from client_call(app, Client.get, id, parts=PART_PAYLOAD, linearizable=True)
    except PermissionDenied:
        pass
    except NotFound as error:
        if not error.detail.get("purged"):
            return None
    if task is None or (RUN_HEADER in task.headers and task.type == spec.type):
        if _has_other_headers(conflict):
            return None
        if not is_randomized(call.definition.codec, *call.bind(), spec.payload):
            # Only the brokers can still compare the first payload, which an earlier release may have written.
            payload = without_checksums(spec.payload) if spec.content_type == JSON else spec.payload
            return None if payload == spec.payload else attrs.evolve(spec, payload=payload)
        return Submitted(to_bytes("id", id), "duplicate", conflict.detail.get("state"))
    if task.payload == spec.payload or not has_same_call(task, call):
        return None
    outbox_mark = {name: value for name, value in task.headers.items() if name == VARIABLE_PAYLOAD_HEADER}
    headers = {**(spec.headers or {}), **outbox_mark}
    return attrs.evolve(spec, payload=task.payload or b"", content_type=task.content_type or "", headers=headers)


def _has_other_headers(conflict: TqError) -> bool:
    """Return whether the brokers report a difference in the app's headers, one of which may identify a tenant."""
    parts = conflict.detail.get("differs", ())
    return any(part.startswith("headers.") and not part.startswith("headers.tq-") for part in parts)


def warn_if_self_duplicate(id: bytes) -> None:
    """Warn, once per attempt, if the running task's submission was dropped as a duplicate of that same task.

    ``id`` is the existing task of which the submission was a duplicate. A task may try to repeat forever by submitting
    its successor. If both have the same unique key, the successor is dropped, and the repetition would stop unnoticed.
    """
    context = CURRENT_CONTEXT.get(None)
    if context is not None and context.id_bytes == id and not context.side_state.has_duplicated_itself:
        context.side_state.has_duplicated_itself = True
        _warn_self_duplicate(context)


def _warn_self_duplicate(context: AttemptState) -> None:
    """Warn that a task submitted a task with its own deduplication key, so the broker created no new task."""
    get_log().warning(
        "submission was dropped as a duplicate of the task that made it",
        id=context.id,
        type=context.type,
        hint="this task still holds the key. To run it again with new arguments, call its `continue_as_new(...)`.",
    )


# ---- Changed policies ----
#
# Lets a repeated request use the policy (``declared_options.POLICY``) of its first submission.


def earlier_policy(app: AppInterface, spec: TaskSpec, conflict: TqError | None) -> dict[str, Any]:
    """Return the differing values that ``conflict`` reports, for the options that ``spec`` has from its declaration."""
    if conflict is None or "earlier" not in conflict.detail or spec.type not in app.tasks:
        return {}
    policy = {name: _from_wire(name, value) for name, value in conflict.detail["earlier"].items()}
    options: dict[str, Any] = {name: app.tasks[spec.type].chosen.get(name) for name in policy}
    declared = attrs.evolve(spec, **options)  # This converts durations to seconds.
    return {name: value for name, value in policy.items() if getattr(spec, name) == getattr(declared, name)}


def _from_wire(name: str, value: Any) -> Retry | float | None:
    if name == "retry":
        attempts_max, *thousandths = value
        return Retry(attempts_max, *[each / 1000 for each in thousandths])
    return None if value is None else float(value / 1000)
