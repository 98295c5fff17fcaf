"""Disk space protection for an embedded queue, whose reserve follows the size of its data.

The fixed reserve of ``disk_watch.py`` is so large that small writes need no check. This one has no such margin, so it
maintains these invariants. In them, the *reserve* is the preallocated one (``DiskReserve``), and *space* is the free
space together with the reserve.

- The space covers the *floor*: a replay of everything since the last checkpoint, and then a purge. A command that would
  add data beyond that is rejected, however small it is.
- A submission must also leave space for a small result of every unfinished task, so that a full queue can drain.
- Within ``SUBMIT_BYTES_MAX``, it leaves as much again as the store holds for the application's own files.
- The reserve grows before a command is accepted, because another program can take the free space at any time.
- For the same reason, the reserve releases only what the next write can need, and takes back what a commit has left.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.periodic import Propose
from tq.broker.leader.disk_watch import (
    CHECK_INTERVAL_MS,
    COPIES_MAX,
    DATA_COMMANDS,
    FREE_SPACE_ADVICE,
    PAGE_ROUNDING,
    RESERVE_BYTES_MAX,
    SMALL_ITEM_BYTES,
    TIGHT_BYTES,
    DiskUsage,
    DiskWatch,
)
from tq.errors import DiskFull
from tq.statemachine import commands as c
from tq.statemachine.commands import Command
from tq.statemachine.durable import step_log
from tq.store.tables import Table

WATERMARK_VARIABLE: Final = "TQ_LIMITS__DISK_FREE_MIN_BYTES"  # Setting it selects the fixed reserve.
BASE_BYTES: Final = 2 * limits.MIB  # For the small files, and for the log until its next compaction.
PAGE_COPIES: Final = 2  # A commit can copy every page, and LMDB reuses the old ones only two commits later.
PAGE_COPIES_BYTES_MAX: Final = 32 * limits.MIB  # A tight disk is committed too often for more to accumulate.
RESULT_BYTES: Final = (1 + PAGE_COPIES) * PAGE_ROUNDING * SMALL_ITEM_BYTES
RESULTS_BYTES_MAX: Final = 80 * limits.MIB
SUBMIT_BYTES_MAX: Final = 128 * limits.MIB  # No queue needs more than the fixed watermark.
STEP_BYTES: Final = 512 * limits.KIB  # The reserve has this much to spare, so that it is not resized for every command.
# The free space for the next log entries. XFS rejects even a small write unless its worst case fits.
LOG_ROOM_BYTES: Final = 512 * limits.KIB
SUBMISSIONS: Final = (c.Submit, c.SubmitGroups)
ADDITIONS: Final = (*DATA_COMMANDS, c.SubmitGroups, c.Signal, c.RunAgain, c.CronSet, c.CronsDeclare, c.CronRun)


class SpaceNeeds(NamedTuple):
    """The space that a store needs in addition to its file.

    Attributes:
        floor_bytes: For starting and purging.
        submit_bytes: For accepting submissions.
        reserve_bytes: The wanted size of the reserve.
        backup_bytes: For continuing a backup, during which the file's unused pages may not be reusable.
    """

    floor_bytes: int
    submit_bytes: int
    reserve_bytes: int
    backup_bytes: int


def compute_needs(file_bytes: int, used_bytes: int, rows: Mapping[str, int], dirty_bytes: int = 0) -> SpaceNeeds:
    """Return the needs of a store. The arguments are those of ``StoreStatistics``."""
    base = BASE_BYTES + min(PAGE_ROUNDING * dirty_bytes, used_bytes)
    copies = min(PAGE_COPIES * used_bytes, PAGE_COPIES_BYTES_MAX)
    results = min(RESULT_BYTES * max(0, rows["tasks"] - rows["ended"]), RESULTS_BYTES_MAX)
    unused = max(0, file_bytes - used_bytes)
    submit_extra = min(copies + results + 2 * STEP_BYTES + used_bytes, SUBMIT_BYTES_MAX - base)
    return SpaceNeeds(
        floor_bytes=base + max(0, copies - unused),
        # This exceeds the reserve, so a disk that another program has filled is reported as low.
        submit_bytes=base + max(0, submit_extra - unused),
        reserve_bytes=base + copies + results + STEP_BYTES,
        backup_bytes=base + copies,
    )


class ScaledDiskWatch(DiskWatch):
    """The ``DiskWatch`` of a single node without a configured watermark."""

    def __init__(self, context: NodeContext, usage: DiskUsage) -> None:
        self._store = context.store
        self._pending_bytes = 0  # The size of the accepted commands that are not applied yet.
        self._pending_cost = 0  # The most space that those commands can take.
        self._covered_cost = 0  # How much more can be accepted before measuring again.
        super().__init__(context.disk, context.clock, 0, usage)

    def guard(self, propose: Propose, followers: Collection[str], reachable: Collection[str]) -> Propose:
        return self._guard(propose, _adds_data)

    def guard_own(self, propose: Propose) -> Propose:
        """Wrap ``propose`` for the leader's own commands, of which only a schedule's can add data without limit."""
        return self._guard(propose, lambda command: isinstance(command, c.CronTick))

    @contextmanager
    def lend_reserve(self) -> Iterator[None]:
        """Let a commit of the store use the reserve, and then fit the reserve to the store's new size."""
        store = self._store.statistics()
        # A commit writes each page at most once. Those of a large store are mostly unchanged.
        page_bytes = min(store.used_bytes, PAGE_COPIES_BYTES_MAX + PAGE_ROUNDING * store.dirty_bytes)
        self._ensure_free(max(page_bytes, store.dirty_bytes) + STEP_BYTES + self._log_room_bytes)
        yield
        self._measure(may_shrink=True)

    def find_backup_floor(self) -> int:
        """Return the free space that a backup must leave."""
        return self._compute_needs().backup_bytes + self._pending_cost - self._reserved_bytes

    @property
    def _reserved_bytes(self) -> int:
        return 0 if self._reserve is None else self._reserve.size

    @property
    def _log_room_bytes(self) -> int:
        return LOG_ROOM_BYTES + PAGE_ROUNDING * self._pending_bytes

    def _ensure_free(self, free_bytes: int) -> None:
        if self._reserve is not None:
            self._reserve.ensure_free(free_bytes)

    def _compute_needs(self) -> SpaceNeeds:
        store = self._store.statistics()
        return compute_needs(store.file_bytes, store.used_bytes, store.rows, store.dirty_bytes)

    def _measure(self, *, may_shrink: bool = False) -> None:
        now_ms, needs, reserved = self._clock.monotonic_ms(), self._compute_needs(), self._reserved_bytes
        self._next_check_ms = now_ms + CHECK_INTERVAL_MS
        self._update_free_space()
        wanted = min(needs.reserve_bytes + self._pending_cost, RESERVE_BYTES_MAX)
        size = max(0, min(wanted, self._disk.free_bytes() + reserved - self._log_room_bytes))
        if self._reserve is not None and (size > reserved or may_shrink):
            self._reserve.resize(size)
        self.free_bytes = self._disk.free_bytes()
        watermark = needs.submit_bytes + self._pending_cost - self._reserved_bytes
        headroom_bytes = self.free_bytes - watermark
        self.watermark_bytes = max(0, watermark)
        self._trend.add_sample(now_ms, headroom_bytes)
        self._is_low = headroom_bytes < 0
        self.is_tight = self.free_bytes < TIGHT_BYTES
        self.log_space_bytes = 0 if self.is_tight else None
        self._covered_cost = min(headroom_bytes, limits.BATCH_BYTES_MAX if size == RESERVE_BYTES_MAX else STEP_BYTES)

    def _guard(self, propose: Propose, may_reject: Callable[[Command], bool]) -> Propose:
        def guarded(command: Command, operations: int, size: int, done: Callable[[object, int], None]) -> None:
            inner = _unwrap(command)
            cost = COPIES_MAX * size + PAGE_ROUNDING * self._measure_copy(inner)
            if isinstance(command, SUBMISSIONS):
                cost += len(command.specs) * RESULT_BYTES
            is_covered = (
                cost <= self._covered_cost and self._disk.free_bytes() >= self._log_room_bytes + PAGE_ROUNDING * size
            )
            if not is_covered and may_reject(inner):
                self._check_space(command, size, cost)

            def on_done(result: object, index: int) -> None:
                self._pending_bytes -= size
                self._pending_cost -= cost
                done(result, index)

            propose(command, operations, size, on_done)  # This only queues the command.
            self._pending_bytes += size
            self._pending_cost += cost
            self._covered_cost -= cost
            if not is_covered:
                self._ensure_free(self._log_room_bytes)
                self._measure()

        return guarded

    def _measure_copy(self, command: Command) -> int:
        """Return how many stored bytes a command can duplicate, which its own size does not include."""
        if isinstance(command, c.RunAgain):
            step_bytes = step_log.read_header_of(self._store.txn, command.task).size_bytes if command.rows else 0
            return len(self._store.txn.get(Table.SPECS, command.task) or b"") + step_bytes
        return limits.CRON_TASK_BYTES_MAX if isinstance(command, c.CronRun) else 0

    def _check_space(self, command: Command, size: int, cost: int) -> None:
        needs = self._compute_needs()
        kept_bytes = needs.submit_bytes if isinstance(command, SUBMISSIONS) else needs.floor_bytes
        missing_bytes = kept_bytes + self._pending_cost + cost - self._disk.free_bytes() - self._reserved_bytes
        if missing_bytes > 0:
            raise DiskFull(
                f"the queue's disk is nearly full, and lacks {missing_bytes:,} bytes for this request. "
                f"{FREE_SPACE_ADVICE}",
                retry_after=2,
                detail={"value": size, "bound": max(0, size - missing_bytes // COPIES_MAX - 1)},
            )


def _unwrap(command: Command) -> Command:
    if not isinstance(command, c.Audited):
        return command
    array: list[Any] = command.command
    return c.COMMANDS[array[0]](*array[1:])


def _adds_data(command: Command) -> bool:
    if isinstance(command, c.KeyValuesUpdate):
        return any(item[0] != c.KeyValueAction.REMOVE for item in command.items)
    return isinstance(command, ADDITIONS)
