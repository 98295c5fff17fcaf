"""Recognizes duplicate submissions, by their ID, idempotency key or unique key, in that order.

A *repeat* has the ID or idempotency key of an existing task, and the same content. With other content, it is a
conflict. After the task's purge, its tombstone (``tombstones.py``) recognizes the repeat.

The comparison and new content hashes leave out the trace headers. A hash that was stored before log format 10 includes
them, so a purged task with such a hash matches only a repeat that has the same trace.

A task *holds* its unique key until it finishes, or with ``during="pending"`` until it starts. A manual retry does not
check the key, so it can add a second holder. Keys with ``during="pending"`` never count as shared, because an ordinary
backoff can give them two holders. A holder that is waiting for a retry takes new arguments (``corrections.py``).
A submission can also cancel the holder instead (``superseding.py``).

A *timed* unique key is held for a fixed time from the first submission, whatever happens to the task. Its row
contains the task ID, the expiry time and the task type, which must outlast a purge of the task. Expiry is decided by
log time. The timer only deletes the row.
"""

from collections.abc import Callable, Iterator
from itertools import chain, islice, pairwise, product
from typing import Any, Final
from uuid import UUID

from tq import limits
from tq.errors import Conflict, NotFound, TqError, to_wire
from tq.model.declared_options import POLICY, explicit_options, without_explicit
from tq.model.enums import RUN_HEADER, State, SubmitOutcome
from tq.model.task_spec import Spec, as_stored, parse
from tq.model.trace_headers import as_repeat_of, spec_without_trace
from tq.statemachine import replay_only, stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.log_formats import KEY_TYPES_FORMAT
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import stopping_holders, tombstones
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.retention import as_compared, as_purged, content_hash, submitted_content_hash
from tq.statemachine.tasks.submitted_dependencies import with_resolved_parents
from tq.statemachine.tasks.task import UNIQUE_RUNNING, Task, read_task
from tq.statemachine.workflows import group, mirrors
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.inputs import read_inputs
from tq.statemachine.workflows.submit_groups import GroupSubmission
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SubmitItem = Any  # ``[outcome, state, task ID, error]``, or 0 for a task that was created and is pending.

_SPEC_MARGIN_BYTES: Final = limits.MIB  # More than any encoding of a spec needs in addition to its payload.
_UNSET: Final = Spec(b"", "", b"")
_OPTION_NAMES: Final = {"unique_ms": "unique", "inputs": "depends_on"}
SCANNED_KEYS_MAX: Final = 50_000
_HOLDERS_MAX: Final = 100  # Retries can give one unique key any number of holders.
_STOPPING_HOLDERS_MAX: Final = 10
_HOLDER_ID: Final = slice(16)
_UNTIL_MS: Final = slice(16, 24)
_TYPE: Final = slice(24, None)  # Empty before ``KEY_TYPES_FORMAT``.


class Accepted:
    """The tasks and keys that a submitted batch has accepted so far but not yet written to the store."""

    def __init__(self) -> None:
        self.created: dict[bytes, tuple[Spec, bytes, State]] = {}  # (spec, encoded spec, initial state) by task ID.
        self.ids_by_idempotency_key: dict[str, bytes] = {}
        self.ids_by_unique_key: dict[str, bytes] = {}
        self.superseding: set[bytes] = set()  # The submitted IDs that cancel their key's holder (`superseding.py`).
        self.originals: dict[bytes, Spec] = {}  # What to compare instead of a task, by its encoding with all options.
        self.submitted_hashes: dict[bytes, bytes] = {}  # The content hashes of those that were accepted, by ID.
        self.grouping: GroupSubmission | None = None  # Set if the batch also creates or extends groups.

    def find_state(self, txn: ReadTxn, id: bytes) -> State | None:
        """Return the state of the task or group with this ID, or None if the ID is unknown.

        The search covers stored items, purged items that left a tombstone, and items that the batch has accepted.
        """
        created = self.created.get(id)
        if created is not None:
            _spec, _raw, state = created
            return state
        raw = txn.get(Table.TASKS, id)
        if raw is not None:
            return t.state_of(raw)
        tombstone = tombstones.find(txn, id)
        if tombstone is not None:
            return tombstone.state
        if self.grouping is not None and self.grouping.is_new(id):
            # The ID belongs to a group that this batch creates. An unfinished group counts as running.
            return State.RUNNING
        return group.state_of(txn, id)

    def as_submitted(self, spec: Spec, raw: bytes) -> Spec:
        """Return a task without the options that were filled in, but with its resolved dependencies."""
        original = self.originals.get(raw)
        return spec if original is None else original._replace(depends_on=spec.depends_on, inputs=spec.inputs)


def find_repeat(ctx: ApplyContext, batch: Accepted, spec: Spec, raw: bytes) -> SubmitItem | None:
    """Return the response item for a task whose ID or idempotency key is taken, or None."""
    idempotent_id = _find_by_idempotency_key(ctx.txn, batch, spec.idempotency_key)
    state = batch.find_state(ctx.txn, spec.id)
    if state is not None:
        if idempotent_id is not None and idempotent_id != spec.id:
            return _conflict_item(state, spec.id, stored_text.ID_AND_KEY_DIFFER())
        if _repeats(ctx, batch, spec.id, batch.as_submitted(spec, raw), raw):
            return [int(SubmitOutcome.DUPLICATE), int(state), spec.id, None]
        return _conflict_item(state, spec.id, stored_text.ID_TAKEN())
    if idempotent_id is not None:
        state = batch.find_state(ctx.txn, idempotent_id)
        if state is None:
            raise AssertionError(f"an idempotency key refers to task {idempotent_id.hex()}, which does not exist")
        if _repeats(ctx, batch, idempotent_id, batch.as_submitted(spec, raw), raw=b""):
            return [int(SubmitOutcome.DUPLICATE), int(state), idempotent_id, None]
        return _conflict_item(state, idempotent_id, stored_text.IDEMPOTENCY_KEY_TAKEN())
    return None


def find_key_duplicate(ctx: ApplyContext, batch: Accepted, spec: Spec) -> SubmitItem | None:
    """Return the response item for a task whose unique key is taken, or None."""
    if spec.unique is not None:
        unique_key, _scope = spec.unique
        # A key is held either for a fixed time, or while its task is unfinished.
        timed_holder = find_timed_holder(ctx.txn, unique_key, ctx.time_ms)
        if timed_holder is not None and (state := batch.find_state(ctx.txn, timed_holder)) is not None:
            return _held_key_item(ctx, batch, spec, timed_holder, state)
        holder = _find_unique_holder(ctx.txn, batch, unique_key)
        if holder is not None:
            state = batch.find_state(ctx.txn, holder)
            if state is None:
                raise AssertionError(f"a unique key is held by task {holder.hex()}, which does not exist")
            return _held_key_item(ctx, batch, spec, holder, state)
    return None


def _held_key_item(ctx: ApplyContext, batch: Accepted, spec: Spec, holder: bytes, state: State) -> SubmitItem:
    """Return the response item for a task whose unique key is taken. Only a task of its own type does its work."""
    if holder in batch.created:
        other, _raw, _state = batch.created[holder]
        error = check_type(ctx, spec, holder, other.type)
    else:
        error = check_type(ctx, spec, holder)
    if error is not None:
        return [int(SubmitOutcome.CONFLICT), int(state), holder, to_wire(error)]
    return [int(SubmitOutcome.DUPLICATE), int(state), holder, None]


def _conflict_item(state: State, id: bytes, message: stored_text.Message) -> SubmitItem:
    return [int(SubmitOutcome.CONFLICT), int(state), id, to_wire(message.to_error(Conflict))]


def _find_by_idempotency_key(txn: ReadTxn, batch: Accepted, key: str | None) -> bytes | None:
    if key is None:
        return None
    return batch.ids_by_idempotency_key.get(key) or txn.get(Table.KEYS, keys.idempotency(key))


def _find_unique_holder(txn: ReadTxn, batch: Accepted, key: str) -> bytes | None:
    if key in batch.ids_by_unique_key:  # If a stored task has the key too, this one is about to cancel it.
        return batch.ids_by_unique_key[key]
    prefix = keys.unique_prefix(keys.hash_key(key))
    held = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1)
    return held[0][0][keys.UNIQUE_HOLDER_ID] if held else None


def _repeats(ctx: ApplyContext, batch: Accepted, id: bytes, spec: Spec, raw: bytes) -> bool:
    """Return whether ``spec`` repeats the task ``id``, which may be earlier in this batch, stored, or purged."""
    if id in batch.submitted_hashes:
        return batch.submitted_hashes[id] == content_hash(as_compared(spec, ctx.state_format))
    if id in batch.created:
        accepted, _raw, _state = batch.created[id]
        return has_same_content(accepted, spec, ctx.state_format)
    if is_repeat(ctx.txn, id, spec, raw, ctx.state_format):
        return True
    if batch.grouping is None or not spec.depends_on or ctx.state_format < replay_only.GROUP_MIRRORS_FORMAT:
        return False
    # The task after a shared group is a repeat even if the two submissions list that group's members in other orders.
    stored = {mirrors.find_original_id(ctx.txn, parent): parent for parent, _condition in read_edges(ctx.txn, id)}
    originals = {parent: batch.grouping.to_original(parent) for parent, _condition in spec.depends_on}
    earlier = with_resolved_parents(spec, {parent: stored.get(each, each) for parent, each in originals.items()})
    return earlier != spec and is_repeat(ctx.txn, id, earlier, b"", ctx.state_format)


# ---- Repeats ----


def has_same_content(existing: Spec, spec: Spec, state_format: int) -> bool:
    """Return whether two tasks are equal apart from their IDs. For promises, only the type and the queue count."""
    if spec.promise:
        return content_hash(existing) == content_hash(spec)
    return as_compared(existing, state_format)[1:] == as_compared(spec, state_format)[1:]  # The ID is the first field.


def is_repeat(txn: ReadTxn, id: bytes, spec: Spec, raw: bytes, state_format: int) -> bool:
    """Return whether the stored or purged task ``id`` was submitted with the content of ``spec``.

    ``raw`` is the encoded spec, which allows a quick comparison, or empty.
    """
    original = submitted_content_hash(txn, id)
    if original is not None:
        return original in _possible_hashes(txn, id, spec, state_format)
    if _is_much_larger(txn, id, spec) and not spec.promise:
        return False
    stored = txn.get(Table.SPECS, id)
    if stored is not None:
        # Dependencies and inputs are stored separately from the spec.
        if not spec.promise and (read_edges(txn, id), read_inputs(txn, id)) != (spec.depends_on, spec.inputs):
            return False
        return stored == raw or has_same_content(parse(stored), spec._replace(depends_on=(), inputs=()), state_format)
    tombstone = tombstones.find(txn, id)
    if tombstone is None:
        if group.state_of(txn, id) is None:
            raise AssertionError(f"task {id.hex()} has neither spec nor tombstone")
        return False  # The ID belongs to a group.
    hashes = chain([content_hash(as_purged(spec, state_format))], _possible_hashes(txn, id, spec, state_format))
    return any(map(tombstone.has_content, hashes))


def find_differences(txn: ReadTxn, id: bytes, spec: Spec, state_format: int) -> list[str]:
    """Return the names of the parts in which a submission is known to differ from the stored task ``id``.

    The result is for an error message, and is never stored.
    """
    if _is_much_larger(txn, id, spec):
        return ["payload"]
    stored = txn.get(Table.SPECS, id)
    if stored is None:
        return []
    existing = parse(stored)._replace(depends_on=read_edges(txn, id), inputs=read_inputs(txn, id))
    spec = as_stored(spec)
    existing, spec = (as_compared(without_explicit(each), state_format) for each in (existing, spec))
    old_headers, new_headers = dict(existing.headers), dict(spec.headers)
    if old_headers.pop(RUN_HEADER, None) is not None:  # Continuing as new has replaced the submitted payload.
        existing = existing._replace(payload=spec.payload, content_type=spec.content_type)
    may_be_filled = submitted_content_hash(txn, id) is not None
    parts = [
        _OPTION_NAMES.get(name, name.removesuffix("_ms"))
        for name, old, new, unset in zip(Spec._fields, existing, spec, _UNSET, strict=True)
        if name not in ("id", "headers") and old != new and not (may_be_filled and new == unset)
    ]
    parts += sorted({f"headers.{name}" for name, _value in old_headers.items() ^ new_headers.items()})
    # The submission may name a dependency by an ID that stands for an existing task, so that difference can be false.
    return [part for part in dict.fromkeys(parts) if part != "depends_on"] or parts[:1]


def find_earlier_policy(txn: ReadTxn, id: bytes, spec: Spec, state_format: int) -> dict[str, Any]:
    """Return the parts of the policy with which task ``id`` was submitted that differ from those of ``spec``."""
    if _is_much_larger(txn, id, spec) or (stored := txn.get(Table.SPECS, id)) is None:
        return {}
    existing = parse(stored)._replace(depends_on=read_edges(txn, id), inputs=read_inputs(txn, id))
    explicit = explicit_options(existing)
    existing, fields = as_compared(without_explicit(existing), state_format), POLICY.values()
    # Only the hash shows which options the broker has filled in. The request's size limits the cost of hashing.
    if (original := submitted_content_hash(txn, id)) is not None and len(existing.payload) <= 2 * len(spec.payload):
        choices = product(*[{getattr(existing, field), getattr(_UNSET, field)} for field in fields])
        candidates = (existing._replace(**dict(zip(fields, values, strict=True))) for values in choices)
        existing = next((each for each in candidates if content_hash(each) == original), existing)
    values = {name: getattr(existing, field) for name, field in POLICY.items() if name not in explicit}
    return {name: value for name, value in values.items() if value != getattr(spec, POLICY[name])}


def _possible_hashes(txn: ReadTxn, id: bytes, spec: Spec, state_format: int) -> Iterator[bytes]:
    """Yield the content hashes that task ``id`` can have if ``spec`` repeats it."""
    yield content_hash(spec)
    if state_format < replay_only.TRACE_HEADERS_FORMAT:
        return
    if (untraced := spec_without_trace(spec)) != spec:
        yield content_hash(untraced)
    if (compared := as_compared(spec, state_format)) != untraced:
        yield content_hash(compared)
    if not _is_much_larger(txn, id, spec) and (stored := txn.get(Table.SPECS, id)) is not None:
        yield content_hash(as_repeat_of(spec, dict(parse(stored).headers)))


def _is_much_larger(txn: ReadTxn, id: bytes, spec: Spec) -> bool:
    """Return whether task ``id`` is too large to equal ``spec``.

    Without this shortcut, a small request could make the broker read a thousand large payloads.
    """
    header = txn.get(Table.TASKS, id)
    return header is not None and t.unpack(id, header).spec_bytes > len(spec.payload) + _SPEC_MARGIN_BYTES


# ---- Unique keys ----


def find_only_holder(
    txn: ReadTxn, key: str, now_ms: int, read_visible: Callable[[bytes], Task | None]
) -> Task | TqError:
    """Return the task that a key selects for an update or cancellation. ``read_visible`` omits hidden tasks."""
    prefix = keys.unique_prefix(keys.hash_key(key))
    ids = [row[keys.UNIQUE_HOLDER_ID] for row, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), _HOLDERS_MAX)]
    if timed_holder := find_timed_holder(txn, key, now_ms):
        ids.append(timed_holder)
    holders = [task for id in ids if (task := read_visible(id))]
    if len(holders) > 1:
        return Conflict(f"several tasks hold the unique key {key!r}. Select one of them by its ID")
    if not holders:
        return NotFound(
            f"no task holds the unique key {key!r}, so nothing was changed. If the task is still in an outbox, it "
            "keeps its original time, and submitting the key again does not replace it. In that case, repeat this call "
            "after the relay has delivered the task",
            detail={"purged": False},
        )
    return holders[0]


def check_type(ctx: ApplyContext, spec: Spec, holder: bytes, holder_type: str | None = None) -> Conflict | None:
    """Return an error if the holder of a new task's unique key has another type, by default the stored one."""
    assert spec.unique is not None
    if ctx.state_format < KEY_TYPES_FORMAT:
        return None
    if holder_type is None:
        task = read_task(ctx.txn, holder)
        holder_type = _find_timed_type(ctx.txn, spec.unique[0]) if task is None else ctx.types.name_of(task.type)
    if holder_type in (None, spec.type):
        return None
    message = stored_text.UNIQUE_KEY_TAKEN(holder=holder.hex(), holder_type=repr(holder_type), type=repr(spec.type))
    return message.to_error(Conflict, field="unique")


def find_other_key_holder(txn: ReadTxn, task: Task) -> bytes | None:
    """Return another task that holds the unique key of a task, which may have finished, or None."""
    if not task.flags & UNIQUE_RUNNING:
        return None
    prefix = keys.unique_prefix(task.unique_hash)
    holders = [key[keys.UNIQUE_HOLDER_ID] for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 2)]
    return next((id for id in holders if id != task.id), None)


def is_key_held(txn: ReadTxn, unique_hash: bytes) -> bool:
    prefix = keys.unique_prefix(unique_hash)
    return bool(txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1))


def select_shared(txn: ReadTxn, ids: list[bytes]) -> list[bytes]:
    """Return the IDs of the tasks whose unique key another task holds."""
    return [id for id in ids if (task := read_task(txn, id)) is not None and find_other_key_holder(txn, task)]


def scan_shared_keys(txn: ReadTxn) -> Iterator[tuple[Task, Task] | None]:
    """Yield each pair of unfinished tasks with the same key, and None for each other key that is examined."""
    rows = islice(scan(txn, Table.KEYS, keys.unique_prefix(b"")), SCANNED_KEYS_MAX)
    for (first, _), (second, _) in pairwise(rows):  # The holders of one key have adjacent rows.
        if first[: -limits.ID_BYTES] == second[: -limits.ID_BYTES]:
            one, other = read_task(txn, first[keys.UNIQUE_HOLDER_ID]), read_task(txn, second[keys.UNIQUE_HOLDER_ID])
            if one is not None and other is not None and find_other_key_holder(txn, one):
                yield one, other
                continue
        yield None


def explain_missing_holder(txn: ReadTxn, key: str, is_visible: Callable[[bytes], bool]) -> NotFound:
    """Return the error for a key that no task holds.

    ``detail["stopping"]`` lists its cancelled, running holders, and ``detail["cleaning"]`` those that are cleaning up.
    """
    failure = f"no task holds the unique key {key!r}, so nothing was changed"
    stopping, cleaning = (
        [str(UUID(bytes=id)) for id in find(txn, keys.hash_key(key), _STOPPING_HOLDERS_MAX) if is_visible(id)]
        for find in (stopping_holders.find_many, stopping_holders.find_cleaning)
    )
    if stopping or cleaning:
        cause = "it was cancelled" if stopping else "its cleanup started"
        return NotFound(
            f"{failure}. Task {(stopping or cleaning)[0]} released the key when {cause}",
            detail={"purged": False, "stopping": stopping, **({"cleaning": cleaning} if cleaning else {})},
        )
    return NotFound(
        f'{failure}. A task releases its key when it finishes, or when it starts if it has `during="pending"`. A '
        "debounce key is not a unique key, so select a debounced task by its ID. A task that is still in an outbox "
        "keeps its original time, even if you submit its key again, so repeat this call after the relay has sent it",
        detail={"purged": False},
    )


# ---- Timed unique keys ----


def find_timed_holder(txn: ReadTxn, key: str, now_ms: int) -> bytes | None:
    """Return the ID of the task that holds a unique key, or None."""
    row = txn.get(Table.KEYS, keys.unique_ttl(_timed_key_id(key)))
    return None if row is None or keys.unpack_u64(row[_UNTIL_MS]) <= now_ms else row[_HOLDER_ID]


def _find_timed_type(txn: ReadTxn, key: str) -> str | None:
    """Return the type of the task that has reserved a unique key, or None if it is unknown."""
    return (txn.get(Table.KEYS, keys.unique_ttl(_timed_key_id(key))) or b"")[_TYPE].decode() or None


def hold_timed_key(ctx: ApplyContext, key: str, task: bytes, type_: str, for_ms: int) -> None:
    """Reserve a unique key for the task with ID ``task`` for the next ``for_ms`` milliseconds."""
    until_ms = ctx.time_ms + for_ms
    stored_type = type_.encode() if ctx.state_format >= KEY_TYPES_FORMAT else b""
    ctx.txn.put(Table.KEYS, keys.unique_ttl(_timed_key_id(key)), task + keys.pack_u64(until_ms) + stored_type)
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.UNIQUE, until_ms, _timed_key_id(key)), b"")


def on_timed_key_expiry(ctx: ApplyContext, id: bytes) -> None:
    """Delete a key's row, unless another task has reserved the key since. ``id`` is the hash of the key."""
    row = ctx.txn.get(Table.KEYS, keys.unique_ttl(id))
    if row is not None and keys.unpack_u64(row[_UNTIL_MS]) <= ctx.time_ms:
        ctx.txn.delete(Table.KEYS, keys.unique_ttl(id))


def _timed_key_id(key: str) -> bytes:
    return keys.hash_key(key)[:16]
