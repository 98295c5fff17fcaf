"""The end of a log entry: reports the gated lanes that may start, and sets the timers for those that must wait.

A limit that blocks a lane or a request has a KEY_LIMIT timer for its opening, and then for the end of each head start.
Workers therefore never poll. While a limit stays open to all lanes, its lanes behave like ordinary ones.
"""

from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS
from tq.statemachine.limits import key_limits
from tq.statemachine.limits.gated_lanes import GatedLane
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.named_limit import HEAD_STARTS_MAX, NEVER, NamedLimit


def finish_entry(ctx: ApplyContext) -> None:
    """Put the open lanes that this entry has affected into ``ctx.result.ready``, with the best lane first."""
    lanes = ctx.named_limits.lanes
    # Tasks that became ready in a gated lane are claimable only if the lane is open.
    candidates = {number for _queue, number in ctx.result.ready if number & NEEDS_LIMITS}
    if not (candidates or lanes.changed or ctx.key_limits):
        return
    gates = key_limits.gates(ctx)
    for number in candidates:
        del ctx.result.ready[lanes.by_number[number].queue, number]
    # A change to a lane can change the ranking at all its limits.
    for number in sorted(candidates | lanes.changed):
        lane = lanes.by_number[number]
        for id in (*lane.shared_ids, *lane.keyed_ids):
            key_limits.load_named(ctx, id)
    for limit in ctx.key_limits.values():
        if isinstance(limit, NamedLimit):
            candidates.update(_review(ctx, gates, limit))
    capacities = {lane: count for number in candidates if (count := gates.capacity(lane := lanes.by_number[number]))}
    for lane in sorted(capacities, key=lambda lane: _urgency(gates, lane)):
        ctx.result.ready[lane.queue, lane.number] = capacities[lane]
    lanes.flush(ctx.txn)


def _review(ctx: ApplyContext, gates: Gates, limit: NamedLimit) -> list[int]:
    """Set a limit's timer if lanes or requests wait for it, and return the lanes that it may have opened."""
    now_ms = ctx.time_ms
    if limit.requests:
        ctx.result.changed_limits.append(limit.id)
    if not limit.waiting or (limit.key is not None and not limit.requests):
        return []
    if limit.paused_until_ms > now_ms:
        key_limits.set_timer(ctx, limit, limit.paused_until_ms)
        return []
    unannounced = {} if limit.is_announced else ctx.named_limits.lanes.by_limit.get(limit.id, {})
    if limit.is_open_to_all(now_ms):
        return list(unannounced)
    opens_at_ms, rivals = limit.opens_at_ms, gates.rivals(limit)
    head_starts = min(HEAD_STARTS_MAX, len(rivals) if limit.requests else len(rivals) - 1)
    for count in range(head_starts + 1):
        at_ms = opens_at_ms + count * limit.head_start_ms
        if now_ms < at_ms < NEVER:
            key_limits.set_timer(ctx, limit, at_ms)
            break
    opened = [place.lane for place in rivals] if opens_at_ms <= now_ms else []
    # Lanes that use the name with a key wait only for its pause, which may just have ended.
    if limit.paused_until_ms:
        opened += [number for number, lane in unannounced.items() if limit.id in lane.keyed_ids]
    return opened


def _urgency(gates: Gates, lane: GatedLane) -> tuple[int, int, int]:
    """Order open lanes by priority, and then by whose turn it is."""
    first = lane.first
    assert first is not None
    contested = [limit for id in lane.shared_ids if not (limit := gates.limit(id)).is_open_to_all(gates.now_ms)]
    return first.inverted_priority, max([gates.start_ms(limit, first) for limit in contested], default=0), lane.number
