"""The store's tables. Each is an ordered map from bytes to bytes, and a named database in LMDB."""

import enum


class Table(enum.IntEnum):
    """A table's number. ``tq/store/keys.py`` defines the key layouts."""

    META = 0  # format, cluster id, applied index, log time, counters
    NAMES = 1  # queue and type names to small numbers, and back
    TASKS = 2  # id -> packed header (state, attempt, fence, times ...)
    SPECS = 3  # id -> the immutable task spec, including the payload
    READY = 4  # (queue, lane, descending priority, index, ordinal) -> id
    TIMERS = 5  # (kind, time, id): pending timers
    HELD = 6  # (session, id) -> fence: tasks that a session is running
    ENDED = 7  # (state, end time, id): finished tasks, oldest first
    RESULTS = 8  # id -> result
    HISTORY = 9  # (id, number) -> one past attempt, its times, worker and error
    SESSIONS = 10  # session -> worker name, types, queues, last claim
    KEYS = 11  # secondary indexes: unique keys, idempotency keys, dependencies and more
    TOMBSTONES = 12  # id -> the remaining record of a purged task
    OPERATIONS = 13  # operation id -> its response, kept for the deduplication window
    JOBS = 14  # bulk retries, purges and cancellations
    COUNTS = 15  # (queue, state, priority range) -> number of tasks
