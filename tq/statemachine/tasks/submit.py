"""SUBMIT: judge a whole batch first, then write. Nothing of a refused item, or of a refused atomic batch, is kept.

Two paths. **Plain**: every item is new, and has no key, delay, time limit or retry rules of its own: headers are made
from one template per (type, queue, priority) and written in bulk. **General**: everything else, an item at a time,
with what the batch itself is about to create laid over the store (twins in one batch).

An item is judged in this order: its id (tasks, then tombstones), its idempotency key, its unique key, the length of its
queue, room for names. So what is a duplicate is told so by a full queue, too.

Tasks that depend on others are judged behind the rest, each behind those of the batch that it depends on. An edge means
the task that became of what it names: if that was a duplicate, the first one. So what is compared, and kept, is not
what the task's bytes say; the option is taken out of them, and workers that do not know it can run such a task.
"""

from __future__ import annotations

import operator
import struct
from collections.abc import Callable
from itertools import groupby
from typing import Any, Final

from tq import limits
from tq.errors import Conflict, InvalidRequest, NotDone, PayloadTooLarge, QueueFull, TqError, Unsupported, to_wire
from tq.model import cbor
from tq.model.enums import EventKind, Reason, State, SubmitOutcome
from tq.model.task_options import OPAQUE_OPTIONS
from tq.model.task_spec import (
    FIELD_OF,
    UNIQUE_PENDING,
    Kind,
    Option,
    Retry,
    Spec,
    encode,
    later_options,
    options_of,
    parse,
    parse_plain,
)  # fmt: skip
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Submit, SubmitGroups
from tq.statemachine.limits import fairness, key_limits
from tq.statemachine.queues.interning import name_limit_error
from tq.statemachine.queues.queue_settings import QueueSettings
from tq.statemachine.tasks import debounce, unique_ttl
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.batch_order import sort_topologically
from tq.statemachine.tasks.id_resolution import IdResolver, RootCause, with_resolved_parents
from tq.statemachine.tasks.retention import content_hash
from tq.statemachine.tasks.task import (
    BAND_BY_PRIORITY,
    FRONT,
    FRONT_BYTES,
    HEADER_BYTES,
    EffectiveOptions,
    Event,
    Membership,
    Task,
)
from tq.statemachine.tasks.transitions import emit, enqueue, load, to_final
from tq.statemachine.workflows import group
from tq.statemachine.workflows.dependencies import begin_waiting, transfer_children
from tq.statemachine.workflows.dependency_edges import read_edges
from tq.statemachine.workflows.inputs import is_result_gone, read_inputs
from tq.statemachine.workflows.submit_groups import GroupSubmission, inherit_membership
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SubmitItem = Any  # SubmitItem, see answers.py

_OPTIONS_WITHOUT_FLAG: Final = frozenset(OPAQUE_OPTIONS) | {
    Option.ORDER_KEY, Option.CONCURRENCY_KEY, Option.FAIR_KEY, Option.RATE_KEY, Option.UNIQUE_MS, Option.KEPT_FOR,
    Option.UNDO_AFTER_MS,
}  # fmt: skip
"""Those that mean nothing once a task is there, or have a flag of their own."""
_significant_options: Final = operator.itemgetter(
    *[at for option, at in FIELD_OF.items() if option not in OPAQUE_OPTIONS]
)
"""What needs the general path. A carried option lies in the task's bytes, and means nothing here."""
_DEFAULT_OPTIONS: Final = _significant_options(Spec(b"", "", b""))
_TTL_DEFAULT: Final = limits.RESULT_TTL_MS_DEFAULT
_RETRY_DEFAULT: Final = Retry()
_HEADER_PARTS: Final = struct.Struct(f">{FRONT_BYTES - 4}sI{HEADER_BYTES - FRONT_BYTES - 4}sI")
_POSITION: Final = struct.Struct(">QI")
CYCLE_IDS_SHOWN: Final = 10  # ids
_CREATED: Final = int(EventKind.CREATED)
_REJECTIONS: Final = frozenset(
    {SubmitOutcome.CONFLICT, SubmitOutcome.QUEUE_FULL, SubmitOutcome.TOO_LARGE, SubmitOutcome.INVALID}
)  # fmt: skip


def submit(entry: ApplyContext, command: Submit) -> list[SubmitItem]:
    raws = command.specs
    plain = parse_plain(raws) if raws else None
    if plain is None:
        read = [_parse_or_reject(entry, raw) for raw in raws]
        if not raws or not all(
            isinstance(spec, Spec) and _significant_options(spec) == _DEFAULT_OPTIONS for spec in read
        ):
            return _submit_general(entry, _Overlay(entry.txn), command, read)
        plain = [spec[0] for spec in read], [(spec[1], spec[3], spec[4]) for spec in read]
    ids, kinds = plain
    txn = entry.txn
    if (
        len(set(ids)) < len(ids)
        or txn.get_many(Table.TASKS, ids)
        or (txn.count(Table.TOMBSTONES) and txn.get_many(Table.TOMBSTONES, ids))
        or (entry.counts.value(keys.COUNT_GROUPS) and txn.get_many(Table.KEYS, list(map(keys.group, ids))))
        or not has_name_capacity(entry, kinds)
        or not _is_unaffected_by_settings(entry, kinds)
    ):
        return _submit_general(entry, _Overlay(txn), command, [_parse_or_reject(entry, raw) for raw in raws])
    _create_plain(entry, ids, kinds, raws)
    return [0] * len(ids)


# ---- the plain path ---------------------------------------------------------------------------------


def has_name_capacity(entry: ApplyContext, kinds: list[Kind]) -> bool:
    """For their names."""
    queues, types = entry.queues.numbers, entry.types.numbers
    distinct = set(kinds)
    new_queues = {queue for _, queue, _ in distinct if queue not in queues}
    new_types = {type_ for type_, _, _ in distinct if type_ not in types}
    return entry.queues.has_capacity(len(new_queues)) and entry.types.has_capacity(len(new_types))


def _is_unaffected_by_settings(entry: ApplyContext, kinds: list[Kind]) -> bool:
    """Whether no settings of a queue bear on these tasks: it gives them nothing, and is not full with all of them."""
    rules = entry.queue_settings
    if not rules.with_defaults and not rules.length_limits and not rules.fair_ordinals:
        return True
    wanted: dict[str, int] = {}
    for _, queue, _ in kinds:
        wanted[queue] = wanted.get(queue, 0) + 1
    for queue, n in wanted.items():
        number = entry.queues.numbers.get(queue)
        if number in rules.with_defaults or number in rules.fair_ordinals:
            return False
        bound = rules.length_limits.get(number)  # type: ignore[arg-type]
        if bound is not None and _queue_length(entry, bound[1]) + n > bound[0]:
            return False
    return True


def _queue_length(entry: ApplyContext, counted: tuple[bytes, ...]) -> int:
    return sum(map(entry.counts.value, counted))


def _create_plain(entry: ApplyContext, ids: list[bytes], kinds: list[Kind], raws: list[bytes]) -> None:
    """Tasks of one kind mostly stand side by side: what they have in common is made once."""
    templates: dict[Kind, list[Any]] = {}
    headers: list[bytes] = []
    lines: list[bytes] = []
    index, ordinal = entry.index, entry.ordinal
    join, place = _HEADER_PARTS.pack, _POSITION.pack
    start = 0
    for kind, alike in groupby(kinds):
        n = len(list(alike))
        template = templates.get(kind)
        if template is None:
            template = templates[kind] = _build_template(entry, *kind, ordinal)
        front, back, line, queue, type_, _, _ = template
        template[6] += n
        stop, ordinals = start + n, range(ordinal, ordinal + n)
        headers += [join(front, len(raw), back, at) for raw, at in zip(raws[start:stop], ordinals, strict=True)]
        lines += [line + place(index, at) for at in ordinals]
        entry.events.add_many(_CREATED, ids[start:stop], queue, type_)
        start = stop
        ordinal += n
    entry.ordinal = ordinal
    txn = entry.txn
    txn.put_many(Table.TASKS, zip(ids, headers, strict=True))
    txn.put_many(Table.SPECS, zip(ids, raws, strict=True))
    txn.put_many(Table.READY, zip(lines, ids, strict=True))
    entered = entry.newly_ready
    for (_, _, priority), (_, _, line, queue, type_, first, n) in templates.items():
        pair = (queue, type_)
        entry.ready_index.add(pair, n, line[keys.READY_PAIR.size :] + place(index, first))
        entry.counts.add(keys.count_state(queue, State.PENDING, BAND_BY_PRIORITY[priority]), n)
        entered[pair] = entered.get(pair, 0) + n


def _build_template(entry: ApplyContext, type_name: str, queue_name: str, priority: int, ordinal: int) -> list[Any]:
    """A header's front and back less their last field, key in READY less its place, queue, type, first ordinal, n."""
    task = _new_task(entry, Spec(bytes(16), type_name, b"", queue_name, priority), 0)
    t.check_transition(None, Event.SUBMIT, State.PENDING)
    task.state = State.PENDING
    task.due_ms = entry.time_ms
    task.ready_index = entry.index
    raw = task.pack()
    line = keys.READY_PAIR.pack(task.queue, task.type) + bytes((255 - priority,))
    return [raw[: FRONT.size - 4], raw[FRONT.size : -4], line, task.queue, task.type, ordinal, 0]


def _new_task(entry: ApplyContext, spec: Spec, spec_bytes: int) -> Task:
    task = Task()
    task.id = spec.id
    task.flags = 0
    task.reason = 0
    task.priority = spec.priority
    task.queue = entry.queues.intern(entry.txn, spec.queue)
    task.type = entry.types.intern(entry.txn, spec.type)
    task.attempt = task.crashes = task.snoozes = task.history_count = task.stale_count = 0
    task.fence = task.started_ms = task.ended_ms = 0
    task.spec_bytes = spec_bytes
    task.attempts_max = spec.retry.attempts_max
    task.created_ms = entry.time_ms
    task.due_ms = task.expires_ms = task.deadline_ms = task.state_value = 0
    task.timeout_ms = spec.timeout_ms or 0
    task.ready_index = task.ready_ordinal = 0
    task.unique_hash = task.session = b""
    task.effective_options = None
    task.member = None
    task.limits = None
    task.worker = ""
    return task


# ---- the general path -------------------------------------------------------------------------------


class _Overlay:
    """What the batch will have created so far. ``made``: (spec, raw, state) by id."""

    def __init__(self, txn: ReadTxn, reword: Callable[[str], str] = stored_text.reword) -> None:
        self.reword = reword  # applied to each rejection that comes from ``stored_text``
        self.created: dict[bytes, tuple[Spec, bytes, State]] = {}
        self.by_key: dict[str, bytes] = {}
        self.by_unique: dict[str, bytes] = {}
        self.queues: set[str] = set()
        self.types: set[str] = set()
        self.lengths: dict[str, int] = {}  # by queue, of what was made
        self.full_queue_items: dict[str, SubmitItem] = {}  # by queue, what is answered
        self.resolver = IdResolver(txn)  # where tasks depend on others
        self.parent_rejection: RootCause | None = None  # of what the task that is judged depends on, if that was
        self.indirect_rejections: set[int] = set()  # places of what was refused only because of that
        self.position = 0  # of the task that is judged
        self.edge_count = 0
        self.has_debounced = False
        self.grouping: GroupSubmission | None = None


def submit_groups(entry: ApplyContext, command: SubmitGroups) -> list[list[SubmitItem]]:
    """All or none."""
    overlay = _Overlay(entry.txn)
    read = [_parse_or_reject(entry, raw) for raw in command.specs]
    specs = {spec.id: spec for spec in read if isinstance(spec, Spec)}
    grouping = overlay.grouping = GroupSubmission(
        entry, command.groups, command.by, specs, overlay.created, overlay.resolver
    )
    items = _validate_graph(entry, overlay, command.specs, read)
    if grouping.is_rejected or any(item and item[0] in _REJECTIONS for item in items):
        return [
            _reject_batch(items, overlay.indirect_rejections),
            _reject_batch(grouping.items, grouping.indirect_rejections),
        ]
    members = grouping.create()
    for id, (spec, raw, _state) in overlay.created.items():
        _create(entry, spec, raw, members.get(id))
    _refresh_states(entry, overlay, items)
    return [items, grouping.items]


def submit_undo(entry: ApplyContext, raw: bytes) -> SubmitItem:
    """Submit a compensation task. A rejection keeps its stored wording, because the caller may store it."""
    return _submit_general(entry, _Overlay(entry.txn, reword=str), Submit([raw]), [_parse_or_reject(entry, raw)])[0]


def _submit_general(
    entry: ApplyContext, overlay: _Overlay, command: Submit, read: list[Spec | SubmitItem]
) -> list[SubmitItem]:
    if any(isinstance(spec, Spec) and spec.depends_on for spec in read):
        items = _validate_graph(entry, overlay, command.specs, read)
    else:
        items = [_validate(entry, overlay, spec, raw) for spec, raw in zip(read, command.specs, strict=True)]
    if command.atomic and any(item and item[0] in _REJECTIONS for item in items):
        return _reject_batch(items, overlay.indirect_rejections)
    for spec, raw, _state in overlay.created.values():
        _create(entry, spec, raw)
    _refresh_states(entry, overlay, items)
    return items


def _reject_batch(items: list[SubmitItem], led: set[int]) -> list[SubmitItem]:
    """Who was refused says why. led: places of those that only need one of these."""
    error = to_wire(NotDone("this item was not submitted because another item in the same atomic batch was rejected"))
    innocent = [int(SubmitOutcome.NOT_DONE), None, None, error]
    return [
        item if item and item[0] in _REJECTIONS and place not in led else innocent for place, item in enumerate(items)
    ]


def _refresh_states(entry: ApplyContext, overlay: _Overlay, items: list[SubmitItem]) -> None:
    """Whether a task has to wait is seen when those that it depends on are there."""
    if overlay.edge_count or overlay.has_debounced:
        for item in items:
            if item and item[2] in overlay.created:
                item[1] = int(t.state_of(entry.txn.get(Table.TASKS, item[2]) or b""))


def _parse_or_reject(entry: ApplyContext, raw: bytes) -> Spec | SubmitItem:
    """Or what is answered."""
    try:
        return parse(raw, entry.format)
    except PayloadTooLarge as error:
        return [int(SubmitOutcome.TOO_LARGE), None, None, to_wire(error)]
    except (InvalidRequest, Unsupported) as error:
        return [int(SubmitOutcome.INVALID), None, None, to_wire(error)]


def _validate_graph(
    entry: ApplyContext, overlay: _Overlay, raws: list[bytes], read: list[Spec | SubmitItem]
) -> list[SubmitItem]:
    items: list[SubmitItem] = [None] * len(raws)
    places: dict[bytes, list[int]] = {}  # by id, of tasks that depend on others
    parents: dict[bytes, list[bytes]] = {}
    references = overlay.resolver

    def judge(place: int, spec: Spec | SubmitItem) -> None:
        overlay.position = place
        item = items[place] = _validate(entry, overlay, spec, raws[place])
        if isinstance(spec, Spec) and references.get(spec.id) is None:
            if item and item[0] in _REJECTIONS:
                references.reject(spec.id, item[3][1])
            else:
                references.accept(spec.id, item[2] if item else spec.id)

    for place, spec in enumerate(read):
        if isinstance(spec, Spec) and spec.depends_on:
            places.setdefault(spec.id, []).append(place)
            parents.setdefault(spec.id, []).extend([parent for parent, _on in spec.depends_on])
        else:
            judge(place, spec)
    wanted = overlay.grouping.requests if overlay.grouping is not None else {}
    parents |= {id: one.all_ids for id, one in wanted.items()}
    order, cycles = sort_topologically(parents)
    for id in order:
        if overlay.grouping is not None and id in wanted:
            if id in cycles:
                overlay.grouping.reject(id, _cycle_error(overlay, cycles[id]))
            else:
                overlay.grouping.validate(id)
            continue
        if id in cycles:
            error = _cycle_error(overlay, cycles[id])
            references.reject_because_of(id, (id, error.message))
            for place in places[id]:
                items[place] = [int(SubmitOutcome.INVALID), None, None, to_wire(error)]
            continue
        for place in places[id]:
            spec = read[place]
            parent_ids = [parent for parent, _on in spec.depends_on]
            overlay.parent_rejection = references.find_rejection(parent_ids)
            judge(place, with_resolved_parents(spec, references.resolve_many(parent_ids)))
    return items


def _format_cycle(cycle: list[bytes]) -> str:
    ids = [id.hex() for id in [*cycle, cycle[0]]]
    return " → ".join(ids if len(ids) <= CYCLE_IDS_SHOWN else [*ids[: CYCLE_IDS_SHOWN - 1], "…", ids[-1]])


def _cycle_error(overlay: _Overlay, ids: list[bytes]) -> InvalidRequest:
    message = overlay.reword(stored_text.DEPENDENCY_CYCLE.format(cycle=_format_cycle(ids)))
    return InvalidRequest(message, detail={"field": "depends_on"})


def _invalid_dependency_item(message: str) -> SubmitItem:
    return [int(SubmitOutcome.INVALID), None, None, to_wire(InvalidRequest(message, detail={"field": "depends_on"}))]


def _validate(entry: ApplyContext, overlay: _Overlay, spec: Spec | SubmitItem, raw: bytes) -> SubmitItem:
    if not isinstance(spec, Spec):
        return spec
    by_key = _find_by_idempotency_key(entry.txn, overlay, spec.idempotency_key)
    state = _find_state(entry.txn, overlay, spec.id)
    if state is not None:
        if by_key is not None and by_key != spec.id:
            return _conflict_item(state, spec.id, overlay.reword(stored_text.ID_AND_KEY_DIFFER))
        if _has_same_content(entry.txn, overlay, spec.id, spec, raw):
            return [int(SubmitOutcome.DUPLICATE), int(state), spec.id, None]
        return _conflict_item(state, spec.id, overlay.reword(stored_text.ID_TAKEN))
    if by_key is not None:
        state = _find_state(entry.txn, overlay, by_key)
        assert state is not None, f"an idempotency key refers to task {by_key.hex()}, which does not exist"
        if _has_same_content(entry.txn, overlay, by_key, spec, b""):
            return [int(SubmitOutcome.DUPLICATE), int(state), by_key, None]
        return _conflict_item(state, by_key, overlay.reword(stored_text.IDEMPOTENCY_KEY_TAKEN))
    if spec.unique is not None:
        first = unique_ttl.find_holder(entry.txn, spec.unique[0], entry.time_ms)
        if first is not None and (state := _find_state(entry.txn, overlay, first)) is not None:
            return [int(SubmitOutcome.DUPLICATE), int(state), first, None]
        holder = _find_unique_holder(entry.txn, overlay, spec.unique[0])
        if holder is not None:
            state = _find_state(entry.txn, overlay, holder)
            assert state is not None, f"a unique key is held by task {holder.hex()}, which does not exist"
            return [int(SubmitOutcome.DUPLICATE), int(state), holder, None]
    if spec.depends_on:
        wrong = _check_dependencies(entry.txn, overlay, spec)
        if wrong is not None:
            return _invalid_dependency_item(overlay.reword(wrong))
    full = _check_queue_length(entry, overlay, spec.queue)
    if full is not None:
        return full
    refused = _reserve_names(entry, overlay, spec)
    if refused is not None:
        return [int(SubmitOutcome.INVALID), None, None, to_wire(refused)]
    return _accept(entry, overlay, spec, raw)


def _check_dependencies(txn: ReadTxn, overlay: _Overlay, spec: Spec) -> str | None:
    if overlay.edge_count + len(spec.depends_on) > limits.BATCH_EDGES_MAX:
        return stored_text.TOO_MANY_DEPENDENCIES.format(count=f"{limits.BATCH_EDGES_MAX:,}")
    if overlay.parent_rejection is not None:
        overlay.indirect_rejections.add(overlay.position)
        overlay.resolver.reject_because_of(spec.id, overlay.parent_rejection)
        id, why = overlay.parent_rejection
        return f"the task depends on {id.hex()}, which was rejected in the same request: {why}"
    headers = txn.get_many(Table.TASKS, [parent for parent, _on in spec.depends_on])
    for parent, _on in spec.depends_on:
        if parent not in headers and _find_state(txn, overlay, parent) is None:
            return stored_text.DEPENDENCY_UNKNOWN.format(id=parent.hex())
    for parent, _to in spec.inputs:
        is_new = parent in overlay.created or (overlay.grouping is not None and overlay.grouping.is_new(parent))
        if not is_new and is_result_gone(txn, parent):
            return stored_text.INPUT_GONE.format(id=parent.hex())
    return None


def _accept(entry: ApplyContext, overlay: _Overlay, spec: Spec, raw: bytes) -> SubmitItem:
    if spec.depends_on or spec.promise:
        state = State.WAITING
        overlay.edge_count += len(spec.depends_on)
    else:
        state = State.SCHEDULED if _due_ms(entry, spec) > entry.time_ms else State.PENDING
    overlay.created[spec.id] = (spec, raw, state)
    overlay.has_debounced = overlay.has_debounced or spec.debounce is not None
    overlay.lengths[spec.queue] = overlay.lengths.get(spec.queue, 0) + 1
    if spec.idempotency_key is not None:
        overlay.by_key[spec.idempotency_key] = spec.id
    if spec.unique is not None:
        overlay.by_unique[spec.unique[0]] = spec.id
    return 0 if state is State.PENDING else [int(SubmitOutcome.CREATED), int(state), spec.id, None]


def _due_ms(entry: ApplyContext, spec: Spec) -> int:
    if spec.debounce is not None:
        return debounce.due_ms(entry.txn, spec, entry.time_ms)
    return entry.time_ms + spec.delay_ms if spec.not_before_ms is None else spec.not_before_ms


def _conflict_item(state: State, id: bytes, message: str) -> SubmitItem:
    return [int(SubmitOutcome.CONFLICT), int(state), id, to_wire(Conflict(message))]


def _find_state(txn: ReadTxn, overlay: _Overlay, id: bytes) -> State | None:
    """Of a task or group, or of what its tombstone says."""
    made = overlay.created.get(id)
    if made is not None:
        return made[2]
    raw = txn.get(Table.TASKS, id)
    if raw is not None:
        return t.state_of(raw)
    raw = txn.get(Table.TOMBSTONES, id)
    if raw is not None:
        return State(cbor.loads(raw)[1])
    if overlay.grouping is not None and overlay.grouping.is_new(id):
        return State.RUNNING
    return group.state_of(txn, id)


def _find_by_idempotency_key(txn: ReadTxn, overlay: _Overlay, key: str | None) -> bytes | None:
    if key is None:
        return None
    return overlay.by_key.get(key) or txn.get(Table.KEYS, keys.idempotency(key))


def _find_unique_holder(txn: ReadTxn, overlay: _Overlay, key: str) -> bytes | None:
    prefix = keys.unique_prefix(keys.hash_key(key))
    held = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1)
    return held[0][0][len(prefix) :] if held else overlay.by_unique.get(key)


def _has_same_content(txn: ReadTxn, overlay: _Overlay, id: bytes, spec: Spec, raw: bytes) -> bool:
    """Whether the known task ``id`` has the content of ``spec``, the id left aside."""
    made = overlay.created.get(id)
    if made is not None:
        return made[0][1:] == spec[1:] or (spec.promise and content_hash(made[0]) == content_hash(spec))
    known = txn.get(Table.SPECS, id)
    if known is not None and spec.promise:
        return content_hash(parse(known)) == content_hash(spec)
    if known is not None:
        if (read_edges(txn, id), read_inputs(txn, id)) != (spec.depends_on, spec.inputs):
            return False
        return known == raw or parse(known)[1:] == _without_dependencies(spec)[1:]
    tombstone = txn.get(Table.TOMBSTONES, id)
    if tombstone is None:
        assert group.state_of(txn, id) is not None, f"task {id.hex()} has neither spec nor tombstone"
        return False  # the id of a group
    return bool(cbor.loads(tombstone)[0] == content_hash(spec))


def _reserve_names(entry: ApplyContext, overlay: _Overlay, spec: Spec) -> TqError | None:
    if spec.queue not in entry.queues.numbers:
        if not entry.queues.has_capacity(len(overlay.queues - {spec.queue}) + 1):
            return name_limit_error("queue", spec.queue)
        new_queue = True
    else:
        new_queue = False
    if spec.type not in entry.types.numbers:
        if not entry.types.has_capacity(len(overlay.types - {spec.type}) + 1):
            return name_limit_error("type", spec.type)
        overlay.types.add(spec.type)
    if new_queue:
        overlay.queues.add(spec.queue)
    return None


def _check_queue_length(entry: ApplyContext, overlay: _Overlay, queue: str) -> SubmitItem | None:
    """The refusal, if the queue takes no more."""
    known = overlay.full_queue_items.get(queue)
    if known is not None or not entry.queue_settings.length_limits:
        return known
    bound = entry.queue_settings.length_limits.get(entry.queues.numbers.get(queue))  # type: ignore[arg-type]
    if bound is None:
        return None
    length = _queue_length(entry, bound[1]) + overlay.lengths.get(queue, 0)
    if length < bound[0]:
        return None
    error = QueueFull(
        f"queue {queue!r} is full ({length} of {bound[0]} tasks). Submit again when workers have started some of them, "
        "or raise the queue's `max_length`",
        retry_after=limits.QUEUE_FULL_RETRY_AFTER_MS / 1000,
        detail={"queue": queue, "length": length, "max_length": bound[0]},
    )
    full = overlay.full_queue_items[queue] = [int(SubmitOutcome.QUEUE_FULL), None, None, to_wire(error)]
    return full


def _create(entry: ApplyContext, spec: Spec, raw: bytes, member: Membership | None = None) -> None:
    queue = entry.queues.numbers.get(spec.queue)
    settings = entry.queue_settings.with_defaults.get(queue)  # type: ignore[arg-type]
    kept = encode(_without_dependencies(spec)) if spec.depends_on else raw
    if settings is not None:
        spec = _with_queue_defaults(spec, raw, settings)
    task = _new_task(entry, spec, len(kept))
    if settings is not None:
        task.flags |= t.HAS_QUEUE_DEFAULTS
        task.effective_options = EffectiveOptions(spec.expires_in_ms or 0, spec.result_ttl_ms, spec.retry)
    txn = entry.txn
    if spec.expires_in_ms is not None or spec.timeout_ms is not None or spec.deadline_ms is not None:
        task.flags |= t.HAS_TIMERS
    if spec.retry != _RETRY_DEFAULT:
        task.flags |= t.OWN_RETRY
    if spec.result_ttl_ms != _TTL_DEFAULT:
        task.flags |= t.OWN_RESULT_TTL
    if spec.kept_for is not None:
        task.flags |= t.HAS_CHILDREN
        txn.put(Table.KEYS, keys.dependent(spec.id, spec.kept_for), keys.KEPT_FOR)
    later = later_options(_without_dependencies(spec))
    if spec.fair_key is not None:
        fairness.enable(entry, task.queue)
    if later and later.keys() - _OPTIONS_WITHOUT_FLAG:
        task.flags |= t.HAS_EXTENDED_OPTIONS
    if spec.unique is not None and spec.unique_ms is not None:
        unique_ttl.hold(entry, spec.unique[0], spec.id, spec.unique_ms)
    elif spec.unique is not None:
        task.flags |= t.HAS_UNIQUE | (0 if spec.unique[1] == UNIQUE_PENDING else t.UNIQUE_RUNNING)
        task.unique_hash = keys.hash_key(spec.unique[0])
    if spec.order_key is not None or spec.concurrency_key is not None or spec.rate_key is not None:
        task.flags |= t.LIMITED
        task.limits = key_limits.limit_ids_for(task.queue, spec)
        key_limits.set_limits(entry, task.queue, spec)
    if spec.idempotency_key is not None:
        task.flags |= t.HAS_IDEMPOTENCY
        txn.put(Table.KEYS, keys.idempotency(spec.idempotency_key), spec.id)
    txn.put(Table.SPECS, spec.id, kept)
    entry.submitted_spec = spec
    former = None if spec.debounce is None else debounce.replace_previous(entry, spec)
    if former is not None and member is None:
        member = inherit_membership(entry, former, spec)
    if member is not None:
        group.join(entry, task, member)
    emit(entry, EventKind.CREATED, task)
    if spec.depends_on:
        begin_waiting(entry, task, spec)
    else:
        due = _due_ms(entry, spec)
        enqueue(entry, task, spec.expires_in_ms, spec.deadline_ms, Event.SUBMIT, due, is_promise=spec.promise)
        if former is not None:
            replaced = load(entry, former)  # not before: the new one may have moved it in line
            assert replaced is not None, f"debounced task {former.hex()} is missing from the store"
            transfer_children(entry, spec.id, replaced)
            to_final(entry, replaced, Event.CANCEL, State.CANCELLED, Reason.REPLACED)


def _without_dependencies(spec: Spec) -> Spec:
    """Without what is kept beside it, as the ids that it means."""
    return spec._replace(depends_on=(), inputs=()) if spec.depends_on else spec


def _with_queue_defaults(spec: Spec, raw: bytes, settings: QueueSettings) -> Spec:
    """The task with what its queue gives to those that do not say it."""
    said = options_of(raw)
    fields = {
        name: value
        for option, name in _QUEUE_DEFAULT_OPTIONS
        if option not in said and (value := getattr(settings, name)) is not None
    }  # fmt: skip
    return spec._replace(**fields)


_QUEUE_DEFAULT_OPTIONS: Final = (
    (Option.TIMEOUT_MS, "timeout_ms"),
    (Option.EXPIRES_IN_MS, "expires_in_ms"),
    (Option.RETRY, "retry"),
    (Option.RESULT_TTL_MS, "result_ttl_ms"),
)
