"""Adds the limits and keys that a worker's code declares to a task that was submitted without them.

Workers only add limits, so two versions of an app never undo each other's changes. During a deploy, a task can
therefore have the limits of both.
"""

from typing import Any, Final

from tq import limits
from tq.errors import InvalidRequest
from tq.model.declared_options import KEY_MARK, WORKER_KEYS
from tq.model.named_limits import LimitUse, check_counts, check_uses
from tq.model.task_spec import encode_with, options_of, parse
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.limits import key_limits, task_limits
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.tasks.stored_specs import replace_spec
from tq.statemachine.tasks.task import Task
from tq.store.tables import Table

POSTPONE_MS: Final = 10 * limits.SECOND_MS
"""How long a task waits if it has no capacity for a worker's limits."""
_KEY_OPTIONS: Final = {KEY_MARK + option: option for option in WORKER_KEYS}


def adopt(ctx: ApplyContext, task: Task, adopted: list[list[Any]]) -> bool:
    """Add limits to a leased task that has not started, or return False if it must be postponed.

    Raises a ``TqError`` if they are invalid.
    """
    key_fields: dict[str, Any] = {}
    type_ = ctx.types.names[task.type]
    options = ctx.manifests.options_of_session(task.session, type_)
    added_keys = {_KEY_OPTIONS[name]: key for name, key, _cost in adopted if name in _KEY_OPTIONS}
    if added_keys and task.session in ctx.fallbacks.workers:  # It has no manifest, so the published values apply.
        version = ctx.manifests.find(type_, ctx.queues.names[task.queue])
        options = None if version is None else version.options.get(type_)
        if options is None or any(getattr(options.spec, option) is None for option in added_keys):
            return False
    if options:
        key_fields = {option: options.with_value(option, key) for option, key in added_keys.items()}
        adopted = [[name, key, cost] for name, key, cost in adopted if name not in _KEY_OPTIONS]
    added = check_uses("limits", adopted)
    names = {use.name for use in added}
    kept = [use for use in task.named.own if use.name not in names] if task.named else []
    if ctx.state_format < replay_only.ACCUMULATED_LIMITS_FORMAT:
        check_counts("limits", [*kept, *added], task_limits.count_key_limits(task))
    else:
        kept = _drop_obsolete(ctx, task, kept, limits.TASK_LIMITS_MAX - len(added))
        if len(kept) + len(added) > limits.TASK_LIMITS_MAX:
            return False
    if key_fields:
        _add_keys(ctx, task, key_fields)
    task_limits.attach(task).own = tuple(sorted([*kept, *added]))
    return True


def _drop_obsolete(ctx: ApplyContext, task: Task, uses: list[LimitUse], capacity: int) -> list[LimitUse]:
    """Drop the retired limits. If the rest exceed ``capacity``, also drop those that no worker would add again."""
    gates = key_limits.gates(ctx)
    uses = [use for use in uses if not gates.limit(limit_id(use.name, use.key)).is_retired]
    if len(uses) <= capacity:
        return uses
    uses = [use for use in uses if limit_id(use.name) in ctx.named_limits.definitions]
    if len(uses) <= capacity or task.session not in ctx.manifests.by_session:
        return uses
    type_, queue = ctx.types.names[task.type], ctx.queues.names[task.queue]
    declared = [version.tasks[type_] for version in ctx.manifests.by_type.get(type_, ()) if queue in version.queues]
    return [use for use in uses if any(one.has_key(use.name) is not None for one in declared)]


def _add_keys(ctx: ApplyContext, task: Task, fields: dict[str, Any]) -> None:
    """Give a leased task a concurrency key or rate key that it lacks. After an error, nothing has changed."""
    raw = ctx.txn.get(Table.SPECS, task.id) or b""
    ctx.add_cost(len(raw))
    original = parse(raw)
    spec = original._replace(**{name: pair for name, pair in fields.items() if getattr(original, name) is None})
    try:
        check_counts("limits", spec.limits, (spec.concurrency_key is not None) + (spec.rate_key is not None))
    except InvalidRequest:  # A spec must stay a valid submission. The task's header has the limits that apply.
        spec = spec._replace(limits=())
    replace_spec(ctx, task, original, encode_with(spec, options_of(raw)))
    task_limits.attach(task)
    key_limits.add_to_lease(ctx, task, spec)
