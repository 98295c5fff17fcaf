"""Resolves a conflict between two submissions of one call that differ only in volatile headers, such as a request ID.

The client reads the existing task, and submits again with that task's volatile headers. The brokers thus still compare
everything else, so another tenant's task stays a conflict. Brokers ignore trace headers themselves, but not before
their cluster uses TRACE_HEADERS_FORMAT, so those count as volatile too. So does the form of the call.

Before OWNERS_FORMAT, brokers also compare the inherited tags, so a repeat takes those from the existing task too.

An outbox resolves a difference in the policy (``declared_options.POLICY``) in the same way.

A ``Retry`` without ``max_attempts`` had five attempts up to 0.14.0, so a task that such a release has stored is
matched with those too.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final
from uuid import UUID

from tq import limits
from tq.client.effects import Operation
from tq.client.models import Submitted
from tq.client.operations.base import BaseOperations
from tq.client.specs import TaskSpec
from tq.errors import NotFound, PermissionDenied, TqError
from tq.model.declared_options import POLICY
from tq.model.enums import POSITIONAL_HEADER
from tq.model.owners import is_inherited, owner_of, with_inherited
from tq.model.task_spec import Spec, encode_with, options_of, parse, parse_each
from tq.model.trace_headers import as_repeat_of, spec_without_trace
from tq.protocol import messages as m
from tq.util.units import Seconds

Send = Callable[[list[bytes]], Operation[list[Submitted]]]
"""Submits encoded tasks, and returns their outcomes followed by those of any groups."""


def resolve_repeats(
    operations: BaseOperations, raws: list[bytes], outcomes: list[Submitted], send: Send, timeout: Seconds | None
) -> Operation[list[Submitted]]:
    """Return the ``outcomes`` of the encoded tasks ``raws``, in which the repeats have become duplicates."""
    conflicts = [position for position, item in enumerate(outcomes[: len(raws)]) if item.outcome == "conflict"]
    if not conflicts:
        return outcomes
    volatile, specs = {*operations.gate.volatile_headers, POSITIONAL_HEADER}, parse_each(raws)
    valid_specs = [spec for spec in specs if isinstance(spec, Spec)]
    in_batch = {
        spec.idempotency_key or spec.id: dict(spec.headers) for spec in reversed(valid_specs)
    }  # The first wins.
    repeats: dict[int, bytes] = {}
    for position in conflicts:
        spec, error = specs[position], outcomes[position].error
        if not isinstance(spec, Spec) or not (operations.gate.volatile_headers or _may_be_repeat(spec, error)):
            continue
        names_task = error is not None and "id" in error.detail
        task = (yield from _read_task(operations, outcomes[position].raw_id, timeout)) if names_task else None
        headers = None if task is None else dict(task.get("headers") or {})
        tags = spec.tags if task is None else task.get("tags") or ()
        if task is None and owner_of(tags) is None:  # The task is unreadable, and may come from outside a cleanup.
            tags = ()
        if headers is None:  # A rejected atomic batch can repeat one of its own tasks, which was then not stored.
            headers = in_batch[spec.idempotency_key or spec.id]
            if headers == dict(spec.headers):  # The task is unreadable, and may come from a submitter without a form.
                headers = {name: value for name, value in headers.items() if name != POSITIONAL_HEADER}
        if (repeat := as_repeat_of(with_inherited(spec, tags), headers, volatile)) != spec:
            repeats[position] = encode_with(repeat, options_of(raws[position]))
    if repeats:
        outcomes = yield from _resend(raws, outcomes, repeats, send)
    return (yield from _adopt_five_attempts([repeats.get(at, raw) for at, raw in enumerate(raws)], outcomes, send))


def _adopt_five_attempts(raws: list[bytes], outcomes: list[Submitted], send: Send) -> Operation[list[Submitted]]:
    repeats: dict[int, bytes] = {}
    for position, (raw, item) in enumerate(zip(raws, outcomes, strict=False)):
        # The brokers list the differences for only the first conflicts of a request.
        if item.outcome == "conflict" and item.error and item.error.detail.get("differs", ["retry"]) == ["retry"]:
            retry = parse(raw).retry
            if retry.attempts_max == limits.ATTEMPTS_DEFAULT:
                repeats[position] = _with_policy(raw, {"retry": retry._replace(attempts_max=limits.ATTEMPTS_SHORT)})
    return (yield from _resend(raws, outcomes, repeats, send)) if repeats else outcomes


def _may_be_repeat(spec: Spec, conflict: TqError | None) -> bool:
    """Return whether a trace, an inherited tag or the form of a call may be the cause of a conflict."""
    differs = () if conflict is None else conflict.detail.get("differs", ())
    has_form = POSITIONAL_HEADER in dict(spec.headers) or f"headers.{POSITIONAL_HEADER}" in differs
    return has_form or "tags" in differs or any(map(is_inherited, spec.tags)) or spec_without_trace(spec) != spec


def adopt_earlier_policies(raws: list[bytes], outcomes: list[Submitted], send: Send) -> Operation[list[Submitted]]:
    """Return the ``outcomes`` of deferred tasks, after repeating each conflict with the existing task's policy.

    The sender has no declarations, so it cannot tell whether a deploy or the caller has changed the policy.
    """
    repeats: dict[int, bytes] = {}
    while True:  # The brokers report the policy for only the first conflicts of a request. Each round adds a repeat.
        edited = {
            position: _with_policy(raw, item.error.detail["earlier"])
            for position, (raw, item) in enumerate(zip(raws, outcomes, strict=False))
            if item.error is not None and "earlier" in item.error.detail and position not in repeats
        }
        if not edited:
            return outcomes
        repeats |= edited
        outcomes = yield from _resend(raws, outcomes, repeats, send)


def _with_policy(raw: bytes, policy: Mapping[str, Any]) -> bytes:
    fields: dict[str, Any] = {
        POLICY[name]: tuple(value) if name == "retry" else value for name, value in policy.items()
    }
    return encode_with(parse(raw)._replace(**fields), options_of(raw))


def _resend(
    raws: list[bytes], outcomes: list[Submitted], repeats: Mapping[int, bytes], send: Send
) -> Operation[list[Submitted]]:
    """Send ``repeats`` in place of the tasks at their positions, and return the updated outcomes."""
    # The other tasks that were not created are sent too, because dependencies can refer to their IDs.
    positions = [position for position, raw in enumerate(raws) if raw and outcomes[position].outcome != "created"]
    items = yield from send([repeats.get(position, raws[position]) for position in positions])
    latest = dict(zip([*positions, *range(len(raws), len(outcomes))], items, strict=True))
    return [latest.get(position, item) for position, item in enumerate(outcomes)]


def _read_task(operations: BaseOperations, id: bytes, timeout: Seconds | None) -> Operation[Mapping[str, Any] | None]:
    """Return the existing task ``id``, or None if it is not stored or the API key may not read it."""
    try:
        reply = yield from operations.request(
            lambda rid: m.GetTask(rid, id, 0, operations.read_index(), True), m.GetReply, timeout
        )
    except NotFound, PermissionDenied:
        return None
    return reply.task


# ---- A call's own earlier copy ----
#
# Reports a task as created if the broker has found only an earlier copy of the same call.
#
# A call reaches the broker twice if its response was lost, or if a durable task replays it.


_RANDOM_ID_VERSION: Final = 7


def credit_own(item: Submitted, own_id: bytes) -> Submitted:
    """Report a duplicate as created if it has ``own_id``, which no other call can have used."""
    is_own = item.outcome == "duplicate" and item.raw_id == own_id
    return Submitted(item.raw_id, "created", item.state) if is_own else item


def credit_resent(item: Submitted, new_id: bytes) -> Submitted:
    """Apply ``credit_own`` to a broker's response, which omits the ID and state of a hidden task.

    ``new_id`` is an ID that the client has generated. ``Client.once`` derives it from a key, so an earlier
    call can have used it.
    """
    is_random = UUID(bytes=new_id).version == _RANDOM_ID_VERSION
    return credit_own(item, new_id) if is_random and item.state is not None else item


def credit_task(spec: TaskSpec, id: bytes, item: Submitted) -> Submitted:
    """Apply ``credit_resent`` if the client has generated the task's ID."""
    return credit_resent(item, id) if item.outcome == "duplicate" and spec.id is None else item
