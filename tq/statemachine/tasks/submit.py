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
from tq.model.task_options import CARRIED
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
from tq.statemachine.apply_context import Entry
from tq.statemachine.commands import Submit, SubmitGroups
from tq.statemachine.limits import fairness, key_limits
from tq.statemachine.queues.interning import no_room
from tq.statemachine.queues.queue_settings import QueueSettings
from tq.statemachine.tasks import debounce, unique_ttl
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.batch_order import in_order
from tq.statemachine.tasks.id_resolution import Blame, References, resolved
from tq.statemachine.tasks.retention import content_hash
from tq.statemachine.tasks.task import BAND, FRONT, FRONT_BYTES, HEADER_BYTES, Event, Given, Member, Task
from tq.statemachine.tasks.transitions import begin, emit, load, to_end
from tq.statemachine.workflows import group
from tq.statemachine.workflows.dependencies import begin_waiting, inherit
from tq.statemachine.workflows.dependency_edges import edges_of
from tq.statemachine.workflows.inputs import is_gone, taken_by
from tq.statemachine.workflows.submit_groups import Grouping, inherited
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

Item = Any  # SubmitItem, see answers.py

_NO_MATTER: Final = frozenset(CARRIED) | {
    Option.ORDER_KEY, Option.CONCURRENCY_KEY, Option.FAIR_KEY, Option.RATE_KEY, Option.UNIQUE_MS, Option.KEPT_FOR,
    Option.UNDO_AFTER_MS,
}  # fmt: skip
"""Those that mean nothing once a task is there, or have a flag of their own."""
_weighed: Final = operator.itemgetter(*[at for option, at in FIELD_OF.items() if option not in CARRIED])
"""What needs the general path. A carried option lies in the task's bytes, and means nothing here."""
_WEIGHED_DEFAULT: Final = _weighed(Spec(b"", "", b""))
_TTL_DEFAULT: Final = limits.RESULT_TTL_MS_DEFAULT
_RETRY_DEFAULT: Final = Retry()
_JOIN: Final = struct.Struct(f">{FRONT_BYTES - 4}sI{HEADER_BYTES - FRONT_BYTES - 4}sI")
_PLACE: Final = struct.Struct(">QI")
CYCLE_SHOWN: Final = 10  # ids
_CREATED: Final = int(EventKind.CREATED)
_REFUSALS: Final = frozenset(
    {SubmitOutcome.CONFLICT, SubmitOutcome.QUEUE_FULL, SubmitOutcome.TOO_LARGE, SubmitOutcome.INVALID}
)  # fmt: skip


def submit(entry: Entry, command: Submit) -> list[Item]:
    raws = command.specs
    plain = parse_plain(raws) if raws else None
    if plain is None:
        read = [_read(entry, raw) for raw in raws]
        if not raws or not all(isinstance(spec, Spec) and _weighed(spec) == _WEIGHED_DEFAULT for spec in read):
            return _submit_general(entry, _Overlay(entry.txn), command, read)
        plain = [spec[0] for spec in read], [(spec[1], spec[3], spec[4]) for spec in read]
    ids, kinds = plain
    txn = entry.txn
    if (
        len(set(ids)) < len(ids)
        or txn.get_many(Table.TASKS, ids)
        or (txn.count(Table.TOMBSTONES) and txn.get_many(Table.TOMBSTONES, ids))
        or (entry.counts.value(keys.COUNT_GROUPS) and txn.get_many(Table.KEYS, list(map(keys.group, ids))))
        or not has_room(entry, kinds)
        or not _is_free(entry, kinds)
    ):
        return _submit_general(entry, _Overlay(txn), command, [_read(entry, raw) for raw in raws])
    _create_plain(entry, ids, kinds, raws)
    return [0] * len(ids)


# ---- the plain path ---------------------------------------------------------------------------------


def has_room(entry: Entry, kinds: list[Kind]) -> bool:
    """For their names."""
    queues, types = entry.queues.numbers, entry.types.numbers
    distinct = set(kinds)
    new_queues = {queue for _, queue, _ in distinct if queue not in queues}
    new_types = {type_ for type_, _, _ in distinct if type_ not in types}
    return entry.queues.has_room(len(new_queues)) and entry.types.has_room(len(new_types))


def _is_free(entry: Entry, kinds: list[Kind]) -> bool:
    """Whether no settings of a queue bear on these tasks: it gives them nothing, and is not full with all of them."""
    rules = entry.rules
    if not rules.given and not rules.lengths and not rules.fair:
        return True
    wanted: dict[str, int] = {}
    for _, queue, _ in kinds:
        wanted[queue] = wanted.get(queue, 0) + 1
    for queue, n in wanted.items():
        number = entry.queues.numbers.get(queue)
        if number in rules.given or number in rules.fair:
            return False
        bound = rules.lengths.get(number)  # type: ignore[arg-type]
        if bound is not None and _length(entry, bound[1]) + n > bound[0]:
            return False
    return True


def _length(entry: Entry, counted: tuple[bytes, ...]) -> int:
    return sum(map(entry.counts.value, counted))


def _create_plain(entry: Entry, ids: list[bytes], kinds: list[Kind], raws: list[bytes]) -> None:
    """Tasks of one kind mostly stand side by side: what they have in common is made once."""
    templates: dict[Kind, list[Any]] = {}
    headers: list[bytes] = []
    lines: list[bytes] = []
    index, ordinal = entry.index, entry.ordinal
    join, place = _JOIN.pack, _PLACE.pack
    start = 0
    for kind, alike in groupby(kinds):
        n = len(list(alike))
        template = templates.get(kind)
        if template is None:
            template = templates[kind] = _template(entry, *kind, ordinal)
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
    entered = entry.entered
    for (_, _, priority), (_, _, line, queue, type_, first, n) in templates.items():
        pair = (queue, type_)
        entry.ready.add(pair, n, line[keys.READY_PAIR.size :] + place(index, first))
        entry.counts.add(keys.count_state(queue, State.PENDING, BAND[priority]), n)
        entered[pair] = entered.get(pair, 0) + n


def _template(entry: Entry, type_name: str, queue_name: str, priority: int, ordinal: int) -> list[Any]:
    """A header's front and back less their last field, key in READY less its place, queue, type, first ordinal, n."""
    task = _new_task(entry, Spec(bytes(16), type_name, b"", queue_name, priority), 0)
    t.check(None, Event.SUBMIT, State.PENDING)
    task.state = State.PENDING
    task.due = entry.time_ms
    task.ready_index = entry.index
    raw = task.pack()
    line = keys.READY_PAIR.pack(task.queue, task.type) + bytes((255 - priority,))
    return [raw[: FRONT.size - 4], raw[FRONT.size : -4], line, task.queue, task.type, ordinal, 0]


def _new_task(entry: Entry, spec: Spec, spec_bytes: int) -> Task:
    task = Task()
    task.id = spec.id
    task.flags = 0
    task.reason = 0
    task.priority = spec.priority
    task.queue = entry.queues.number(entry.txn, spec.queue)
    task.type = entry.types.number(entry.txn, spec.type)
    task.attempt = task.crashes = task.snoozes = task.history = task.stale = 0
    task.fence = task.started = task.ended = 0
    task.spec_bytes = spec_bytes
    task.attempts_max = spec.retry.attempts_max
    task.created = entry.time_ms
    task.due = task.expires = task.deadline = task.grace = 0
    task.timeout = spec.timeout_ms or 0
    task.ready_index = task.ready_ordinal = 0
    task.unique_hash = task.session = b""
    task.given = None
    task.member = None
    task.limits = None
    task.worker = ""
    return task


# ---- the general path -------------------------------------------------------------------------------


class _Overlay:
    """What the batch will have created so far. ``made``: (spec, raw, state) by id."""

    def __init__(self, txn: ReadTxn, reword: Callable[[str], str] = stored_text.reword) -> None:
        self.reword = reword  # applied to each rejection that comes from ``stored_text``
        self.made: dict[bytes, tuple[Spec, bytes, State]] = {}
        self.by_key: dict[str, bytes] = {}
        self.by_unique: dict[str, bytes] = {}
        self.queues: set[str] = set()
        self.types: set[str] = set()
        self.lengths: dict[str, int] = {}  # by queue, of what was made
        self.full: dict[str, Item] = {}  # by queue, what is answered
        self.references = References(txn)  # where tasks depend on others
        self.refused: Blame | None = None  # of what the task that is judged depends on, if that was
        self.led: set[int] = set()  # places of what was refused only because of that
        self.place = 0  # of the task that is judged
        self.edges = 0
        self.has_debounced = False
        self.grouping: Grouping | None = None


def submit_groups(entry: Entry, command: SubmitGroups) -> list[list[Item]]:
    """All or none."""
    overlay = _Overlay(entry.txn)
    read = [_read(entry, raw) for raw in command.specs]
    specs = {spec.id: spec for spec in read if isinstance(spec, Spec)}
    grouping = overlay.grouping = Grouping(entry, command.groups, command.by, specs, overlay.made, overlay.references)
    items = _judge_graph(entry, overlay, command.specs, read)
    if grouping.is_refused or any(item and item[0] in _REFUSALS for item in items):
        return [_none_done(items, overlay.led), _none_done(grouping.items, grouping.led)]
    members = grouping.make()
    for id, (spec, raw, _state) in overlay.made.items():
        _create(entry, spec, raw, members.get(id))
    _look_again(entry, overlay, items)
    return [items, grouping.items]


def submit_undo(entry: Entry, raw: bytes) -> Item:
    """Submit a compensation task. A rejection keeps its stored wording, because the caller may store it."""
    return _submit_general(entry, _Overlay(entry.txn, reword=str), Submit([raw]), [_read(entry, raw)])[0]


def _submit_general(entry: Entry, overlay: _Overlay, command: Submit, read: list[Spec | Item]) -> list[Item]:
    if any(isinstance(spec, Spec) and spec.depends_on for spec in read):
        items = _judge_graph(entry, overlay, command.specs, read)
    else:
        items = [_judge(entry, overlay, spec, raw) for spec, raw in zip(read, command.specs, strict=True)]
    if command.atomic and any(item and item[0] in _REFUSALS for item in items):
        return _none_done(items, overlay.led)
    for spec, raw, _state in overlay.made.values():
        _create(entry, spec, raw)
    _look_again(entry, overlay, items)
    return items


def _none_done(items: list[Item], led: set[int]) -> list[Item]:
    """Who was refused says why. led: places of those that only need one of these."""
    error = to_wire(NotDone("this item was not submitted because another item in the same atomic batch was rejected"))
    innocent = [int(SubmitOutcome.NOT_DONE), None, None, error]
    return [
        item if item and item[0] in _REFUSALS and place not in led else innocent for place, item in enumerate(items)
    ]


def _look_again(entry: Entry, overlay: _Overlay, items: list[Item]) -> None:
    """Whether a task has to wait is seen when those that it depends on are there."""
    if overlay.edges or overlay.has_debounced:
        for item in items:
            if item and item[2] in overlay.made:
                item[1] = int(t.state_of(entry.txn.get(Table.TASKS, item[2]) or b""))


def _read(entry: Entry, raw: bytes) -> Spec | Item:
    """Or what is answered."""
    try:
        return parse(raw, entry.format)
    except PayloadTooLarge as error:
        return [int(SubmitOutcome.TOO_LARGE), None, None, to_wire(error)]
    except (InvalidRequest, Unsupported) as error:
        return [int(SubmitOutcome.INVALID), None, None, to_wire(error)]


def _judge_graph(entry: Entry, overlay: _Overlay, raws: list[bytes], read: list[Spec | Item]) -> list[Item]:
    items: list[Item] = [None] * len(raws)
    places: dict[bytes, list[int]] = {}  # by id, of tasks that depend on others
    parents: dict[bytes, list[bytes]] = {}
    references = overlay.references

    def judge(place: int, spec: Spec | Item) -> None:
        overlay.place = place
        item = items[place] = _judge(entry, overlay, spec, raws[place])
        if isinstance(spec, Spec) and references.get(spec.id) is None:
            if item and item[0] in _REFUSALS:
                references.refuse(spec.id, item[3][1])
            else:
                references.put(spec.id, item[2] if item else spec.id)

    for place, spec in enumerate(read):
        if isinstance(spec, Spec) and spec.depends_on:
            places.setdefault(spec.id, []).append(place)
            parents.setdefault(spec.id, []).extend([parent for parent, _on in spec.depends_on])
        else:
            judge(place, spec)
    wanted = overlay.grouping.wanted if overlay.grouping is not None else {}
    parents |= {id: one.named for id, one in wanted.items()}
    order, cycles = in_order(parents)
    for id in order:
        if overlay.grouping is not None and id in wanted:
            if id in cycles:
                overlay.grouping.refuse(id, _cycle(overlay, cycles[id]))
            else:
                overlay.grouping.judge(id)
            continue
        if id in cycles:
            error = _cycle(overlay, cycles[id])
            references.blame(id, (id, error.message))
            for place in places[id]:
                items[place] = [int(SubmitOutcome.INVALID), None, None, to_wire(error)]
            continue
        for place in places[id]:
            spec = read[place]
            parent_ids = [parent for parent, _on in spec.depends_on]
            overlay.refused = references.refused(parent_ids)
            judge(place, resolved(spec, references.targets(parent_ids)))
    return items


def _shown(cycle: list[bytes]) -> str:
    ids = [id.hex() for id in [*cycle, cycle[0]]]
    return " → ".join(ids if len(ids) <= CYCLE_SHOWN else [*ids[: CYCLE_SHOWN - 1], "…", ids[-1]])


def _cycle(overlay: _Overlay, ids: list[bytes]) -> InvalidRequest:
    message = overlay.reword(stored_text.DEPENDENCY_CYCLE.format(cycle=_shown(ids)))
    return InvalidRequest(message, detail={"field": "depends_on"})


def _invalid(message: str) -> Item:
    return [int(SubmitOutcome.INVALID), None, None, to_wire(InvalidRequest(message, detail={"field": "depends_on"}))]


def _judge(entry: Entry, overlay: _Overlay, spec: Spec | Item, raw: bytes) -> Item:
    if not isinstance(spec, Spec):
        return spec
    by_key = _find_key(entry.txn, overlay, spec.idempotency_key)
    state = _find_state(entry.txn, overlay, spec.id)
    if state is not None:
        if by_key is not None and by_key != spec.id:
            return _conflict(state, spec.id, overlay.reword(stored_text.ID_AND_KEY_DIFFER))
        if _is_same(entry.txn, overlay, spec.id, spec, raw):
            return [int(SubmitOutcome.DUPLICATE), int(state), spec.id, None]
        return _conflict(state, spec.id, overlay.reword(stored_text.ID_TAKEN))
    if by_key is not None:
        state = _find_state(entry.txn, overlay, by_key)
        assert state is not None, f"an idempotency key refers to task {by_key.hex()}, which does not exist"
        if _is_same(entry.txn, overlay, by_key, spec, b""):
            return [int(SubmitOutcome.DUPLICATE), int(state), by_key, None]
        return _conflict(state, by_key, overlay.reword(stored_text.IDEMPOTENCY_KEY_TAKEN))
    if spec.unique is not None:
        first = unique_ttl.holder(entry.txn, spec.unique[0], entry.time_ms)
        if first is not None and (state := _find_state(entry.txn, overlay, first)) is not None:
            return [int(SubmitOutcome.DUPLICATE), int(state), first, None]
        holder = _find_holder(entry.txn, overlay, spec.unique[0])
        if holder is not None:
            state = _find_state(entry.txn, overlay, holder)
            assert state is not None, f"a unique key is held by task {holder.hex()}, which does not exist"
            return [int(SubmitOutcome.DUPLICATE), int(state), holder, None]
    if spec.depends_on:
        wrong = _wrong_edges(entry.txn, overlay, spec)
        if wrong is not None:
            return _invalid(overlay.reword(wrong))
    full = _full(entry, overlay, spec.queue)
    if full is not None:
        return full
    refused = _take_names(entry, overlay, spec)
    if refused is not None:
        return [int(SubmitOutcome.INVALID), None, None, to_wire(refused)]
    return _take(entry, overlay, spec, raw)


def _wrong_edges(txn: ReadTxn, overlay: _Overlay, spec: Spec) -> str | None:
    if overlay.edges + len(spec.depends_on) > limits.BATCH_EDGES_MAX:
        return stored_text.TOO_MANY_DEPENDENCIES.format(count=f"{limits.BATCH_EDGES_MAX:,}")
    if overlay.refused is not None:
        overlay.led.add(overlay.place)
        overlay.references.blame(spec.id, overlay.refused)
        id, why = overlay.refused
        return f"the task depends on {id.hex()}, which was rejected in the same request: {why}"
    headers = txn.get_many(Table.TASKS, [parent for parent, _on in spec.depends_on])
    for parent, _on in spec.depends_on:
        if parent not in headers and _find_state(txn, overlay, parent) is None:
            return stored_text.DEPENDENCY_UNKNOWN.format(id=parent.hex())
    for parent, _to in spec.inputs:
        is_new = parent in overlay.made or (overlay.grouping is not None and overlay.grouping.is_new(parent))
        if not is_new and is_gone(txn, parent):
            return stored_text.INPUT_GONE.format(id=parent.hex())
    return None


def _take(entry: Entry, overlay: _Overlay, spec: Spec, raw: bytes) -> Item:
    if spec.depends_on or spec.promise:
        state = State.WAITING
        overlay.edges += len(spec.depends_on)
    else:
        state = State.SCHEDULED if due_ms(entry, spec) > entry.time_ms else State.PENDING
    overlay.made[spec.id] = (spec, raw, state)
    overlay.has_debounced = overlay.has_debounced or spec.debounce is not None
    overlay.lengths[spec.queue] = overlay.lengths.get(spec.queue, 0) + 1
    if spec.idempotency_key is not None:
        overlay.by_key[spec.idempotency_key] = spec.id
    if spec.unique is not None:
        overlay.by_unique[spec.unique[0]] = spec.id
    return 0 if state is State.PENDING else [int(SubmitOutcome.CREATED), int(state), spec.id, None]


def due_ms(entry: Entry, spec: Spec) -> int:
    if spec.debounce is not None:
        return debounce.due_ms(entry.txn, spec, entry.time_ms)
    return entry.time_ms + spec.delay_ms if spec.not_before_ms is None else spec.not_before_ms


def _conflict(state: State, id: bytes, message: str) -> Item:
    return [int(SubmitOutcome.CONFLICT), int(state), id, to_wire(Conflict(message))]


def _find_state(txn: ReadTxn, overlay: _Overlay, id: bytes) -> State | None:
    """Of a task or group, or of what its tombstone says."""
    made = overlay.made.get(id)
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


def _find_key(txn: ReadTxn, overlay: _Overlay, key: str | None) -> bytes | None:
    if key is None:
        return None
    return overlay.by_key.get(key) or txn.get(Table.KEYS, keys.idempotency(key))


def _find_holder(txn: ReadTxn, overlay: _Overlay, key: str) -> bytes | None:
    prefix = keys.unique_prefix(keys.hashed(key))
    held = txn.scan(Table.KEYS, prefix, keys.after(prefix), 1)
    return held[0][0][len(prefix) :] if held else overlay.by_unique.get(key)


def _is_same(txn: ReadTxn, overlay: _Overlay, id: bytes, spec: Spec, raw: bytes) -> bool:
    """Whether the known task ``id`` has the content of ``spec``, the id left aside."""
    made = overlay.made.get(id)
    if made is not None:
        return made[0][1:] == spec[1:] or (spec.promise and content_hash(made[0]) == content_hash(spec))
    known = txn.get(Table.SPECS, id)
    if known is not None and spec.promise:
        return content_hash(parse(known)) == content_hash(spec)
    if known is not None:
        if (edges_of(txn, id), taken_by(txn, id)) != (spec.depends_on, spec.inputs):
            return False
        return known == raw or parse(known)[1:] == _bare(spec)[1:]
    tombstone = txn.get(Table.TOMBSTONES, id)
    if tombstone is None:
        assert group.state_of(txn, id) is not None, f"task {id.hex()} has neither spec nor tombstone"
        return False  # the id of a group
    return bool(cbor.loads(tombstone)[0] == content_hash(spec))


def _take_names(entry: Entry, overlay: _Overlay, spec: Spec) -> TqError | None:
    if spec.queue not in entry.queues.numbers:
        if not entry.queues.has_room(len(overlay.queues - {spec.queue}) + 1):
            return no_room("queue", spec.queue)
        new_queue = True
    else:
        new_queue = False
    if spec.type not in entry.types.numbers:
        if not entry.types.has_room(len(overlay.types - {spec.type}) + 1):
            return no_room("type", spec.type)
        overlay.types.add(spec.type)
    if new_queue:
        overlay.queues.add(spec.queue)
    return None


def _full(entry: Entry, overlay: _Overlay, queue: str) -> Item | None:
    """The refusal, if the queue takes no more."""
    known = overlay.full.get(queue)
    if known is not None or not entry.rules.lengths:
        return known
    bound = entry.rules.lengths.get(entry.queues.numbers.get(queue))  # type: ignore[arg-type]
    if bound is None:
        return None
    length = _length(entry, bound[1]) + overlay.lengths.get(queue, 0)
    if length < bound[0]:
        return None
    error = QueueFull(
        f"queue {queue!r} is full ({length} of {bound[0]} tasks). Submit again when workers have started some of them, "
        "or raise the queue's `max_length`",
        retry_after=limits.QUEUE_FULL_RETRY_AFTER_MS / 1000,
        detail={"queue": queue, "length": length, "max_length": bound[0]},
    )
    full = overlay.full[queue] = [int(SubmitOutcome.QUEUE_FULL), None, None, to_wire(error)]
    return full


def _create(entry: Entry, spec: Spec, raw: bytes, member: Member | None = None) -> None:
    queue = entry.queues.numbers.get(spec.queue)
    settings = entry.rules.given.get(queue)  # type: ignore[arg-type]
    kept = encode(_bare(spec)) if spec.depends_on else raw
    if settings is not None:
        spec = _given(spec, raw, settings)
    task = _new_task(entry, spec, len(kept))
    if settings is not None:
        task.flags |= t.HAS_GIVEN
        task.given = Given(spec.expires_in_ms or 0, spec.result_ttl_ms, spec.retry)
    txn = entry.txn
    if spec.expires_in_ms is not None or spec.timeout_ms is not None or spec.deadline_ms is not None:
        task.flags |= t.HAS_TIMERS
    if spec.retry != _RETRY_DEFAULT:
        task.flags |= t.OWN_RETRY
    if spec.result_ttl_ms != _TTL_DEFAULT:
        task.flags |= t.OWN_RESULT_TTL
    if spec.kept_for is not None:
        task.flags |= t.HAS_CHILDREN
        txn.put(Table.KEYS, keys.behind(spec.id, spec.kept_for), keys.KEPT_FOR)
    later = later_options(_bare(spec))
    if spec.fair_key is not None:
        fairness.begin(entry, task.queue)
    if later and later.keys() - _NO_MATTER:
        task.flags |= t.HAS_LATER
    if spec.unique is not None and spec.unique_ms is not None:
        unique_ttl.hold(entry, spec.unique[0], spec.id, spec.unique_ms)
    elif spec.unique is not None:
        task.flags |= t.HAS_UNIQUE | (0 if spec.unique[1] == UNIQUE_PENDING else t.UNIQUE_RUNNING)
        task.unique_hash = keys.hashed(spec.unique[0])
    if spec.order_key is not None or spec.concurrency_key is not None or spec.rate_key is not None:
        task.flags |= t.LIMITED
        task.limits = key_limits.limits_of(task.queue, spec)
        key_limits.set_limits(entry, task.queue, spec)
    if spec.idempotency_key is not None:
        task.flags |= t.HAS_IDEMPOTENCY
        txn.put(Table.KEYS, keys.idempotency(spec.idempotency_key), spec.id)
    txn.put(Table.SPECS, spec.id, kept)
    entry.submitted = spec
    former = None if spec.debounce is None else debounce.take_place(entry, spec)
    if former is not None and member is None:
        member = inherited(entry, former, spec)
    if member is not None:
        group.join(entry, task, member)
    emit(entry, EventKind.CREATED, task)
    if spec.depends_on:
        begin_waiting(entry, task, spec)
    else:
        due = due_ms(entry, spec)
        begin(entry, task, spec.expires_in_ms, spec.deadline_ms, Event.SUBMIT, due, is_promise=spec.promise)
        if former is not None:
            replaced = load(entry, former)  # not before: the new one may have moved it in line
            assert replaced is not None, f"debounced task {former.hex()} is missing from the store"
            inherit(entry, spec.id, replaced)
            to_end(entry, replaced, Event.CANCEL, State.CANCELLED, Reason.REPLACED)


def _bare(spec: Spec) -> Spec:
    """Without what is kept beside it, as the ids that it means."""
    return spec._replace(depends_on=(), inputs=()) if spec.depends_on else spec


def _given(spec: Spec, raw: bytes, settings: QueueSettings) -> Spec:
    """The task with what its queue gives to those that do not say it."""
    said = options_of(raw)
    fields = {
        name: value
        for option, name in _GIVEN
        if option not in said and (value := getattr(settings, name)) is not None
    }  # fmt: skip
    return spec._replace(**fields)


_GIVEN: Final = (
    (Option.TIMEOUT_MS, "timeout_ms"),
    (Option.EXPIRES_IN_MS, "expires_in_ms"),
    (Option.RETRY, "retry"),
    (Option.RESULT_TTL_MS, "result_ttl_ms"),
)
