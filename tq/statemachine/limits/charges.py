"""Takes capacity from named limits and gives it back.

Every charge and open request has a row under its task's ID. ``end_lease`` deletes the rows that remain, and every lease
of a task with named limits ends in ``tasks/transitions.py``, so no slot is lost however the lease ends.
"""

from collections.abc import Iterable, Mapping

from tq.model.named_limits import PREPAID_CHARGE, TASK_CHARGE, LimitKind, LimitUse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.limits import key_limits
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.limit_index import Charge, read_charge, read_charges
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table


def load(ctx: ApplyContext, name: str, key: str | None = None) -> NamedLimit:
    """Return the state of a limit or key, to change it."""
    id = limit_id(name, key)
    limit = ctx.key_limits.get(id)
    if not isinstance(limit, NamedLimit):
        limit = key_limits.load_named(ctx, id)
    limit.key = key
    return limit


def count_waiting(ctx: ApplyContext, uses: Iterable[LimitUse], count: int, *, is_request: bool = False) -> None:
    """Count a pending task or an open request at its limits, or remove it with a ``count`` of -1."""
    for name, key, _cost in uses:
        for limit in (load(ctx, name),) if key is None else (load(ctx, name), load(ctx, name, key)):
            limit.waiting += count
            if is_request:
                limit.requests += count


def take(
    ctx: ApplyContext, uses: Iterable[LimitUse], group: bytes, *, is_prefetched: bool = False
) -> tuple[LimitUse, ...]:
    """Charge one start, and return the uses with the units that were taken.

    The caller must then call ``key_limits.reevaluate_heads`` for the keyed limits, which may have closed.
    """
    charged = []
    for use in uses:
        name, key, cost = use
        limit = load(ctx, name, key)
        whole = limit if key is None else load(ctx, name)
        units = limit.billable(cost)
        limit.take(ctx.time_ms, units)
        if is_prefetched:
            limit.prefetched += units
        limit.running += 1
        limit.last_turn, limit.last_cost = group, units
        whole.add_to_totals(units)
        whole.keyed_running += key is not None
        charged.append(use if units == cost else LimitUse(name, key, units))
    return tuple(charged)


def save(ctx: ApplyContext, id: bytes, number: int, charge: Charge) -> None:
    """Store a new charge or open request."""
    ctx.txn.put(Table.KEYS, keys.charge(id, number), charge.pack())
    ctx.named_limits.count_charge(charge, 1)
    if charge.charged_ms is None:
        count_waiting(ctx, charge.uses, 1, is_request=True)


def end(ctx: ApplyContext, id: bytes, number: int, charge: Charge, used: Mapping[str, int] | None) -> None:
    """Delete a charge and free its slots, or withdraw an open request.

    ``used`` has the actual costs that replace estimates, by name. None refunds the whole charge.
    """
    _delete(ctx, id, number, charge)
    if charge.charged_ms is None:
        count_waiting(ctx, charge.uses, -1, is_request=True)
    else:
        give_back(ctx, charge, used)


def keep_slots(ctx: ApplyContext, task: Task) -> list[Charge]:
    """Remove and return a running task's charges that occupy slots. The caller must later ``give_back`` each."""
    kept = []
    for number, charge in read_charges(ctx.txn, task.id).items():
        definitions = [ctx.named_limits.definitions.get(limit_id(use.name)) for use in charge.uses]
        if charge.charged_ms is not None and any(each and each.kind == LimitKind.CONCURRENCY for each in definitions):
            _delete(ctx, task.id, number, charge)
            kept.append(charge)
    return kept


def _delete(ctx: ApplyContext, id: bytes, number: int, charge: Charge) -> None:
    ctx.txn.delete(Table.KEYS, keys.charge(id, number))
    ctx.named_limits.count_charge(charge, -1)


def give_back(ctx: ApplyContext, charge: Charge, used: Mapping[str, int] | None) -> None:
    """Free the slots of a charge that is no longer stored. ``end`` describes ``used``."""
    assert charge.charged_ms is not None
    now_ms = ctx.time_ms
    for name, key, units in charge.uses:
        limit = load(ctx, name, key)
        whole = limit if key is None else load(ctx, name)
        opened_at_ms = limit.opens_at_ms if limit.head_count else None
        if charge.is_prefetched and units:
            limit.end_prefetch(now_ms, units)
        if used is None or name in used:
            difference = (0 if used is None else limit.billable(used[name])) - units
            if limit.correct(now_ms, difference, charge.charged_ms):
                whole.add_to_totals(difference)
        for state in (limit, whole):
            if state.rejections and used is not None and state.paused_until_ms <= now_ms:
                state.rejections, state.error = 0, ""
        limit.release(now_ms, now_ms - charge.charged_ms)
        whole.keyed_running -= key is not None
        if limit.head_count and limit.opens_at_ms != opened_at_ms:
            key_limits.reevaluate_heads(ctx, limit)


def end_lease(ctx: ApplyContext, task: Task, *, is_refunded: bool = False) -> None:
    """End all charges and open requests of a running task. Unless they are refunded, their estimates stand."""
    numbers: Iterable[int] = (TASK_CHARGE, PREPAID_CHARGE)
    if task.session in ctx.named_limits.charges_by_session:  # Only the charges of steps need a scan, which is slower.
        numbers = read_charges(ctx.txn, task.id)
    for number in numbers:
        if (charge := read_charge(ctx.txn, task.id, number)) is not None:
            end(ctx, task.id, number, charge, None if is_refunded else {})
