"""Read-only views of the named limits, and of what keeps a task from starting. They ask ``Gates``, like claims."""

from typing import Final, NamedTuple

from tq.model.enums import State
from tq.model.named_limits import LimitKeyView, LimitState, LimitUse, LimitValue, LimitView
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.gated_lanes import GatedLane
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.limit_index import Charge, LimitIndex
from tq.statemachine.limits.named_limit import NEVER, NamedLimit
from tq.statemachine.limits.step_requests import find_first_request
from tq.statemachine.queues.queue_settings import QueueSettingsIndex
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

KEYS_LISTED_MAX: Final = 20
_KEYS_READ_MAX: Final = 100  # The index ranks keys only roughly, so more are read than listed.
_CHARGES_READ_MAX: Final = 1_000
_SAMPLED_MAX: Final = 8  # The lanes and keys whose first task is read to find the oldest wait.


class Obstacle(NamedTuple):
    """The named limit that delays a task or step the longest.

    Attributes:
        start_ms: The earliest start, or None if the limit waits for a slot.
        is_outranked: Whether other tasks get the limit first.
        step: The name of the step that needs the limit, or None if the task itself does.
    """

    use: LimitUse
    value: LimitValue | None
    start_ms: int | None
    is_paused: bool
    is_outranked: bool
    running: int
    step: str | None
    error: str


def find_obstacle(txn: ReadTxn, task: Task, now_ms: int) -> Obstacle | None:
    """Return the named limit that blocks a pending task, or the open requests of a running one."""
    named = task.named
    if named is None:
        return None
    index = _load_index(txn)
    gates = Gates(txn, index, now_ms)
    if named.lane:
        position = keys.READY_POSITION.pack(255 - task.priority, task.ready_index, task.ready_ordinal)
        waits = gates.waits(named.needs, index.lanes.by_number[named.lane].place_of(position))
        step = named.step if waits and waits[0].use in named.request else None
    elif task.state is State.RUNNING and (request := find_first_request(txn, gates, task.id)) is not None:
        waits, step = gates.waits(request.uses, request.place), request.step
    else:
        return None
    if not waits:
        return None
    use, limit, start_ms, is_outranked = waits[0]
    known_start_ms = start_ms if start_ms < NEVER else None
    return Obstacle(
        use, limit.value, known_start_ms, limit.paused_until_ms > now_ms, is_outranked, limit.running, step, limit.error
    )


def read_needed_limits(txn: ReadTxn, task: Task, now_ms: int) -> list[tuple[LimitUse, NamedLimit]]:
    """Return the state of each named limit that a pending task needs."""
    if task.named is None:
        return []
    gates = Gates(txn, _load_index(txn), now_ms)
    return [(use, gates.limit(limit_id(use.name, use.key))) for use in task.named.needs]


def list_slot_holders(txn: ReadTxn, name: str, key: str | None) -> list[bytes]:
    """Return tasks that hold a slot of a concurrency limit, starting with the one that has held it longest."""
    rows = txn.scan(Table.KEYS, keys.charges(), keys.prefix_end(keys.charges()), _CHARGES_READ_MAX)
    held = []
    for row_key, raw in rows:
        charge = Charge.unpack(raw)
        if charge.charged_ms is not None and any((use.name, use.key) == (name, key) for use in charge.uses):
            held.append((charge.charged_ms, keys.unpack_charge_task(row_key)))
    return list(dict.fromkeys(id for _charged_ms, id in sorted(held)))


def list_limits(txn: ReadTxn, now_ms: int) -> list[LimitView]:
    """Return the limits that are defined or that pending tasks need, sorted by name and without their keys."""
    index = _load_index(txn)
    gates = Gates(txn, index, now_ms)
    names = {definition.name for definition in index.definitions.values()}
    for lane in index.lanes.by_number.values():
        names.update(lane.shared, lane.keyed)
    return [_view(txn, index, gates, name) for name in sorted(names)]


def read_limit(txn: ReadTxn, name: str, now_ms: int, key: str | None = None) -> LimitView | None:
    """Return one limit with ``key``, or else with its most blocked keys. Return None if the name is unknown."""
    index = _load_index(txn)
    gates, id = Gates(txn, index, now_ms), limit_id(name)
    if id not in index.definitions and not gates.limit(id).stored_row:
        return None
    view = _view(txn, index, gates, name)
    if key is None:
        ranked = sorted(_ranked_keys(txn, gates, id, _KEYS_READ_MAX), key=lambda limit: (-limit.waiting, limit.key))
        listed = [(limit.key or "", limit) for limit in ranked[:KEYS_LISTED_MAX]]
    else:
        listed = [(key, gates.limit(limit_id(name, key)))]
    view["keys"] = [_key_view(text, limit, view, now_ms) for text, limit in listed]
    return view


def _load_index(txn: ReadTxn) -> LimitIndex:
    is_gated = txn.first(Table.KEYS, keys.gated_lane(), keys.prefix_end(keys.gated_lane()) or b"") is not None
    return LimitIndex(txn, QueueSettingsIndex(txn).paused if is_gated else ())


def _view(txn: ReadTxn, index: LimitIndex, gates: Gates, name: str) -> LimitView:
    id, now_ms = limit_id(name), gates.now_ms
    limit, definition = gates.limit(id), index.definitions.get(id)
    source = None if definition is None else "code" if definition.override is None else "override"
    if limit.is_retired:
        source = "retired"
    since_ms = _oldest_pending_ms(txn, gates, id, list(index.lanes.by_limit.get(id, {}).values()))
    is_rejecting = limit.rejections and (limit.waiting or limit.running or _has_rejected_calls(txn, id))
    return {
        "name": name,
        "kind": None if definition is None else definition.kind,
        **_state(limit, source, now_ms),
        "running": limit.running + limit.keyed_running,
        "declared": None if definition is None else definition.declared,
        "workers": 0 if definition is None else sum(definition.versions.values()),
        "oldest_wait_ms": None if since_ms is None else max(0, now_ms - since_ms),
        "units_charged": limit.units_charged,
        "units_refunded": limit.units_refunded,
        "keys": [],
        "rejections": limit.rejections if is_rejecting else 0,
        "error": limit.error if is_rejecting else "",
    }


def _has_rejected_calls(txn: ReadTxn, id: bytes) -> bool:
    prefix = keys.rejected_call(id)
    return bool(txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1))


def _key_view(key: str, limit: NamedLimit, whole: LimitView, now_ms: int) -> LimitKeyView:
    has_override = limit.override is not None and limit.override[0] == whole["kind"]
    source = "override" if has_override else whole["source"]
    view: LimitKeyView = {"key": key, "has_override": has_override, **_state(limit, source, now_ms)}
    if (paused_until_ms := whole["paused_until_ms"]) is not None:
        opens_at_ms = max(limit.opens_at_ms, paused_until_ms)
        view["paused_until_ms"] = max(limit.paused_until_ms, paused_until_ms)
        view["opens_at_ms"], view["is_open"] = opens_at_ms if opens_at_ms < NEVER else None, False
    return view


def _state(limit: NamedLimit, source: str | None, now_ms: int) -> LimitState:
    return {
        "value": None if limit.value is None else str(limit.value),
        "source": source,
        "used": limit.used(now_ms),
        "running": limit.running,
        "waiting": limit.waiting,
        "paused_until_ms": limit.paused_until_ms if limit.paused_until_ms > now_ms else None,
        "opens_at_ms": limit.opens_at_ms if now_ms < limit.opens_at_ms < NEVER else None,
        "is_open": limit.is_open(now_ms),
    }


def _ranked_keys(txn: ReadTxn, gates: Gates, id: bytes, max_count: int) -> list[NamedLimit]:
    prefix = keys.ranked_keys(id)
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), max_count)
    return [gates.limit(key[keys.KEY_LIMIT_ID]) for key, _ in rows]


def _oldest_pending_ms(txn: ReadTxn, gates: Gates, id: bytes, lanes: list[GatedLane]) -> int | None:
    """Estimate since when a limit's oldest task has been pending, from its largest lanes and most blocked keys."""
    ranges = [
        (Table.READY, keys.READY_PAIR.pack(lane.queue, lane.number))
        for lane in sorted(lanes, key=lambda lane: -lane.pending)[:_SAMPLED_MAX]
    ]
    if lanes:
        ranges += [(Table.KEYS, keys.limit_head(limit.id)) for limit in _ranked_keys(txn, gates, id, _SAMPLED_MAX)]
    times = []
    for table, prefix in ranges:
        start, stop = prefix, keys.prefix_end(prefix) or b""
        for _ in range(_SAMPLED_MAX):  # Each priority has its own first task.
            row = txn.first(table, start, stop)
            if row is None:
                break
            key, value = row
            header = txn.get(Table.TASKS, value[keys.HEAD_VALUE_ID]) or b""
            times.append(t.due_ms_of(header))
            start = keys.prefix_end(key[keys.WAITING_BEFORE_ARRIVAL]) or b""
    return min(times, default=None)
