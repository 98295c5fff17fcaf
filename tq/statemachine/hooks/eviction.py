"""Makes room in a full hook table, which queues with a name per pod, tenant or release would otherwise fill.

An abandoned queue looks like one that has scaled to zero, so its routes stay for as long as there is room. A worker
that returns declares them again.
"""

from __future__ import annotations

from collections.abc import Iterator

from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import InvalidRequest
from tq.model.enums import FINAL_STATES, State
from tq.model.hooks import HookDeclaration
from tq.statemachine.apply_context import ApplyContext
from tq.store import keys


def make_capacity(ctx: ApplyContext, hooks: list[HookDeclaration], scope: QueueScope) -> None:
    """Delete unused routes until these hooks fit, or change nothing and raise ``InvalidRequest``."""
    index = ctx.hooks
    excess = index.route_count + sum(map(index.count_new_routes, hooks)) - limits.HOOKS_MAX
    if excess <= 0:
        return
    evicted = sorted(_rank_unused(ctx, hooks, scope))[:excess]
    if len(evicted) < excess:
        raise table_full(hooks[-1].type)
    for _rank, type_, queue in evicted:
        del index.by_type[type_][queue]
    for type_ in sorted({type_ for _rank, type_, _queue in evicted}):
        index.mark_changed(type_)


def table_full(type_: str) -> InvalidRequest:
    return InvalidRequest.of(
        "hooks.type",
        type_,
        f"a cluster can watch at most {limits.HOOKS_MAX:,} pairs of task type and queue. Let each worker serve "
        "fewer queues, or delete unused hooks with `tq hooks remove`",
    )


def _rank_unused(
    ctx: ApplyContext, hooks: list[HookDeclaration], scope: QueueScope
) -> Iterator[tuple[tuple[bool, bytes], str, str]]:
    """Yield ``(rank, type, queue)`` for the routes without sessions and unfinished tasks.

    The oldest come first, and those that a manifest declares come last. New tasks go to the queue that their type's
    newest manifest declares, so that route is omitted. So are all routes of other apps' types without a manifest.
    """
    by_type, wanted = ctx.hooks.by_type, {hook.type: hook.queues for hook in hooks}
    queues = {queue for routes in by_type.values() for queue in routes}
    empty = {queue for queue in queues if queue in scope and not _has_unfinished_tasks(ctx, queue)}
    for type_, routes in by_type.items():
        declared = {version.tasks[type_].queue for version in ctx.manifests.by_type.get(type_, ())}
        if not declared and type_ not in wanted:
            continue
        kept = {*wanted.get(type_, ()), ctx.manifests.declared_queue(type_)}
        for queue in empty.intersection(routes) - kept:
            newest = routes[queue][-1]
            if not newest.sessions and not ctx.hooks.is_hidden(type_, queue, scope):
                yield (queue in declared, newest.position), type_, queue


def _has_unfinished_tasks(ctx: ApplyContext, queue: str) -> bool:
    number = ctx.queues.numbers.get(queue)
    return number is not None and any(
        ctx.counts.value(keys.count_state(number, state, band))
        for state in State
        if state not in FINAL_STATES
        for band in range(3)
    )
