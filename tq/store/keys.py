"""Keys of the store's tables: the only place that packs or unpacks their bytes.

All numbers are big-endian, so the order of the bytes is the order of the numbers. Ids (tasks, sessions, operations)
are 16 bytes. A key of any length that a user picked is kept as a hash of fixed length, because LMDB's keys are bounded.

| table      | key                                                              | value                              |
|------------|------------------------------------------------------------------|------------------------------------|
| META       | text                                                             | see the constants below            |
| NAMES      | kind, number u32 · or kind (upper case), name or its hash        | name, UTF-8 · number u32, and the last sweep that kept it u64, if one did |
| TASKS      | id                                                               | header, `tq/statemachine/tasks/task.py`       |
| SPECS      | id                                                               | the task as submitted              |
| READY      | queue u32, type u32, 255 − priority u8, index u64, ordinal u32   | id                                 |
| TIMERS     | kind u8, time u64, id                                            | empty                              |
| HELD       | session, id                                                      | fence u64                          |
| ENDED      | state u8, time u64, id                                           | empty                              |
| RESULTS    | id                                                               | CBOR [content type, bytes]         |
| HISTORY    | id, number u32 · id, 0xFFFFFFFF                                  | CBOR, `tq/statemachine/attempts/history.py` · checkpoint of a handler, `tq/statemachine/attempts/checkpoint.py` |
|            | id, 0xFFFFFFFE · id, 2³¹ + number u32 · id, 3 · 2³⁰ + number u32 · id, 7 · 2²⁹ + number u32 | what a task remembers, `tq/statemachine/durable/step_log.py`: head · row · its undo · why that was refused |
| SESSIONS   | session · session, 0x01 · session, 0x02                          | CBOR · seq u64, fence u64, n u32 · empty: it is to drain |
| KEYS       | "i", hash · "u", hash, id                                        | id · empty                         |
|            | "p", id · "q", id · "c", id, kind u8, place, id, on u8 · "e", place | dependencies, `tq/statemachine/workflows/dependency_edges.py` |
|            | "yn", hash · "yt", time u64, hash                                | notes, `tq/statemachine/key_values.py`       |
|            | "s", "t"                                                         | schedules, `tq/statemachine/schedules/crons.py`, `statemachine/schedules/app_declared.py` |
|            | "j", 0, id · "j", 1, id · "j", 1, id, id · "j", 2, id            | results that tasks take, `tq/statemachine/workflows/inputs.py` |
|            | "j", 3, id, id                                                   | who depends on whom, `tq/statemachine/workflows/retention_refs.py` |
|            | "j", 4, id                                                       | what a function waits for, `tq/statemachine/durable/suspension_record.py` |
|            | "r", queue u32                                                   | `tq/statemachine/limits/queue_limits.py`              |
|            | "g", id · "h", id, place · "m", place                            | groups, `tq/statemachine/workflows/group.py`      |
|            | "x", time u64, operation id                                      | ended jobs, `tq/statemachine/tasks/bulk_jobs.py`   |
|            | "w", hash                                                       | unique for a time, `tq/statemachine/tasks/unique_ttl.py` |
|            | "f…"                                                            | turns, `tq/statemachine/limits/fairness.py`    |
|            | "l…", "o", limit, place                                           | limits of keys, `tq/statemachine/limits/key_limits.py` |
| TOMBSTONES | id                                                               | CBOR, `tq/statemachine/tasks/retention.py`    |
| OPERATIONS | operation id                                                     | CBOR [kind, answer]                |
| JOBS       | operation id                                                     | CBOR, `tq/statemachine/tasks/bulk_jobs.py`         |
| COUNTS     | "s", queue u32, state u8, band u8 · "r", queue u32, type u32 · "f" · "g" | u64                              |
"""  # noqa: W505 - a table

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import Final

LOG_TIME: Final = b"machine.log_time_ms"  # META: u64
SETTINGS: Final = b"machine.settings"  # META: CBOR, the fields of Settings in order
CLUSTER: Final = b"machine.cluster"  # META: CBOR [cluster id, name]
FORMAT: Final = b"machine.format"  # META: u64, the highest format of an entry applied; absent: 1
QUEUE_SETTINGS: Final = (
    b"machine.queue."  # META: and the queue's number u32: CBOR, `tq/statemachine/queues/queue_settings.py`
)
SWEEP: Final = b"machine.sweep"  # META: CBOR, `tq/statemachine/queues/interning_gc.py`; absent: none is under way
API_KEY: Final = b"machine.key."  # META: and the key's id: CBOR, `tq/statemachine/access/keyring.py`
AUDIT: Final = b"machine.audit."  # META: and a number u64 that rises: CBOR, `tq/statemachine/access/audit.py`
RETAINED: Final = b"machine.retained."  # META: and a state u8: key of ENDED, how far retention has passed over tasks

KIND_QUEUE: Final = b"q"
KIND_TYPE: Final = b"t"
HASH_BYTES: Final = 20
NAME_PLAIN_BYTES_MAX: Final = 256

U64: Final = struct.Struct(">Q")
U32: Final = struct.Struct(">I")
READY: Final = struct.Struct(">IIBQI")
READY_PAIR: Final = struct.Struct(">II")
READY_POSITION: Final = struct.Struct(">BQI")
TIMER: Final = struct.Struct(">BQ16s")
ENDED: Final = struct.Struct(">BQ16s")
POSITION: Final = struct.Struct(">QI")
CHILD: Final = struct.Struct(">c16sB12s16sB")
PROPAGATION_PREFIX: Final = b"e"
CRONS: Final = b"s"
GROUP_WORK: Final = b"m"
JOB_ENDS: Final = b"x"
KEY_VALUES: Final = b"yn"
KEY_VALUE_EXPIRIES: Final = b"yt"
COUNT_STATE: Final = struct.Struct(">cIBB")
COUNT_READY: Final = struct.Struct(">cII")
LAST_CLAIM: Final = struct.Struct(">QQI")

pack_u64 = U64.pack
pack_ready = READY.pack
pack_ended = ENDED.pack
COUNT_FINISHED: Final = b"f"
COUNT_GROUPS: Final = b"g"
_STEP_LOG_BASE: Final = 1 << 31
_UNDO_BASE: Final = 3 << 30
_REJECTED_UNDO_BASE: Final = 7 << 29
LAST_CLAIM_MARK: Final = b"\x01"
DRAIN_MARK: Final = b"\x02"


def unpack_u64(value: bytes | None) -> int:
    """0 where there is nothing."""
    return 0 if value is None else int(U64.unpack(value)[0])


def prefix_end(prefix: bytes) -> bytes | None:
    """The least key above all that begin with ``prefix``; None where there is none."""
    short = prefix.rstrip(b"\xff")
    return short[:-1] + bytes((short[-1] + 1,)) if short else None


def hash_key(key: str) -> bytes:
    """A user's key, in fixed length."""
    return blake2b(key.encode(), digest_size=HASH_BYTES).digest()


def idempotency(key: str) -> bytes:
    return b"i" + hash_key(key)


def unique_prefix(key_hash: bytes) -> bytes:
    return b"u" + key_hash


def unique(key_hash: bytes, id: bytes) -> bytes:
    return b"u" + key_hash + id


def unique_ttl(id: bytes = b"") -> bytes:
    return b"w" + id


def parents(id: bytes) -> bytes:
    return b"p" + id


def skip_cause(id: bytes) -> bytes:
    return b"q" + id


def child(parent: bytes, kind: int, place: bytes, id: bytes, on: int) -> bytes:
    return CHILD.pack(b"c", parent, kind, place, id, on)


def children(parent: bytes, kind: int) -> bytes:
    """What the keys of its children begin with, before their places."""
    return b"c" + parent + bytes((kind,))


def inputs(id: bytes) -> bytes:
    return b"j\0" + id


def followed(id: bytes) -> bytes:
    return b"j\2" + id


def awaited(id: bytes) -> bytes:
    return b"j\4" + id


def freed(parent: bytes) -> bytes:
    return b"j\1" + parent


KEPT_FOR: Final = b"\1"
"""Of a row behind a task that has named whom it is kept for."""


def dependent(parent: bytes, id: bytes = b"") -> bytes:
    return b"j\3" + parent + id


def input_consumer(parent: bytes, id: bytes) -> bytes:
    return b"j\1" + parent + id


def key_limit(id: bytes) -> bytes:
    return b"lg" + id


def limit_head(limit: bytes, pair: bytes = b"", place: bytes = b"") -> bytes:
    """pair, place: as in READY."""
    return b"lh" + limit + pair + place


def limit_holder(limit: bytes, id: bytes = b"") -> bytes:
    return b"lr" + limit + id


def limit_parked(limit: bytes, pair: bytes = b"", place: bytes = b"") -> bytes:
    return b"la" + limit + pair + place


def debounced(queue: str, type_: str, key: str) -> bytes:
    return b"ld" + hash_key(f"{queue}\0{type_}\0{key}")


def replaced(id: bytes) -> bytes:
    return b"ls" + id


def successor(run: bytes) -> bytes:
    return b"ln" + run


def late(queue: int) -> bytes:
    return b"lc" + U32.pack(queue)


def subqueue(id: bytes, pair: bytes = b"", place: bytes = b"") -> bytes:
    return b"lw" + id + pair + place


def limit_order(limit: bytes, place: bytes = b"") -> bytes:
    return b"o" + limit + place


KEY_LIMIT_PREFIXES: Final = (b"lh", b"la", b"lr", b"lw", b"o")
"""What the rows of tasks with limits begin with, while these live."""


def fair_mark(queue: int | None = None) -> bytes:
    """None: what those of all queues begin with."""
    return b"fq" if queue is None else b"fq" + U32.pack(queue)


def fair_round(queue: int, priority: int) -> bytes:
    return b"fk" + U32.pack(queue) + bytes((priority,))


def fair_last(queue: int, priority: int | None = None, key: str | None = None) -> bytes:
    """Of a key; less: what those of a queue, or of a priority, begin with. A round has the same beginning, and nothing
    behind it."""
    if priority is None:
        return b"fk" + U32.pack(queue)
    return fair_round(queue, priority) + (b"" if key is None else hash_key(key))


def queue_rate(queue: int) -> bytes:
    return b"r" + U32.pack(queue)


def propagation(place: bytes) -> bytes:
    return PROPAGATION_PREFIX + place


def cron_id(name: str) -> bytes:
    """In the keys of a schedule's rows."""
    return blake2b(name.encode(), digest_size=16).digest()


def cron(id: bytes) -> bytes:
    return CRONS + id


def declared_by(session: bytes) -> bytes:
    return b"ts" + session


def declared(cron: bytes, plan: bytes = b"") -> bytes:
    """A plan of a schedule; what the keys of all begin with."""
    return b"tp" + cron + plan


def group(id: bytes) -> bytes:
    return b"g" + id


def members(group: bytes) -> bytes:
    """What the keys of its members begin with, before their places."""
    return b"h" + group


def group_work(place: bytes) -> bytes:
    return GROUP_WORK + place


def name_by_number(kind: bytes, number: int) -> bytes:
    return kind + U32.pack(number)


def number_by_name(kind: bytes, name: str) -> bytes:
    raw = name.encode()
    if len(raw) > NAME_PLAIN_BYTES_MAX:
        raw = b"\xff" + blake2b(raw, digest_size=HASH_BYTES).digest()
    return kind.upper() + raw


def unpack_name_number(key: bytes) -> int:
    """Of ``name_of_number``."""
    return int(U32.unpack_from(key, 1)[0])


def pack_number(number: int, sweep: int) -> bytes:
    return U32.pack(number) + U64.pack(sweep) if sweep else U32.pack(number)


def unpack_number(value: bytes) -> tuple[int, int]:
    """The number of a name, and the last sweep that kept it; 0: none did."""
    return int.from_bytes(value[:4], "big"), int.from_bytes(value[4:], "big")


def timer(kind: int, time_ms: int, id: bytes) -> bytes:
    return TIMER.pack(kind, time_ms, id)


def timers_until(kind: int, time_ms: int) -> tuple[bytes, bytes]:
    """Range of the timers of ``kind`` that are due at ``time_ms``."""
    return bytes((kind,)), struct.pack(">BQ", kind, time_ms + 1)


def job_ended(time_ms: int, operation: bytes) -> bytes:
    return JOB_ENDS + U64.pack(time_ms) + operation


def key_value_expiry(time_ms: int, name: bytes) -> bytes:
    return KEY_VALUE_EXPIRIES + U64.pack(time_ms) + name


def history(id: bytes, number: int) -> bytes:
    return id + U32.pack(number)


def checkpoint(id: bytes) -> bytes:
    return id + b"\xff\xff\xff\xff"


def step_log_head(id: bytes) -> bytes:
    return id + b"\xff\xff\xff\xfe"


def step_log_row(id: bytes, number: int) -> bytes:
    return id + U32.pack(_STEP_LOG_BASE | number)


def undo(id: bytes, number: int) -> bytes:
    """Of the row with this number."""
    return id + U32.pack(_UNDO_BASE | number)


def rejected_undo(id: bytes, number: int) -> bytes:
    """In the place of the undo with this number."""
    return id + U32.pack(_REJECTED_UNDO_BASE | number)


def unpack_step_number(key: bytes) -> int:
    """Of a row, or of its undo, refused or not."""
    return int.from_bytes(key[-4:], "big") & ~_REJECTED_UNDO_BASE


SUSPENDED_BAND: Final = 3
"""Of waiting tasks that have begun: they take no room in their queue."""


def count_state(queue: int, state: int, band: int) -> bytes:
    return COUNT_STATE.pack(b"s", queue, state, band)


def count_ready(queue: int, type_: int) -> bytes:
    return COUNT_READY.pack(b"r", queue, type_)
