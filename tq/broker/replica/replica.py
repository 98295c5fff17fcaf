"""This node's replica of the state, together with its waits, event stream, snapshots and backups."""

from collections import deque
from collections.abc import Callable
from typing import Final

import attrs

from tq import limits
from tq.broker.core.chunked_replies import ChunkedReplies
from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier, LogEntry
from tq.broker.replica.backups import BackupManager
from tq.broker.replica.events import EventStream
from tq.broker.replica.log_retention import LogRetention
from tq.broker.replica.log_time import LogTime
from tq.broker.replica.result_waiters import WaitRegistry
from tq.broker.replica.snapshots import SnapshotManager
from tq.broker.replica.store_scan import StoreScan
from tq.config import Config
from tq.errors import BrokerUnavailable
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.results import ApplyResult
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn

# A checkpoint costs two syncs however small it is. At this interval, they use a tenth of the disk's time.
CHECKPOINT_INTERVAL_SYNCS: Final = 20
CHECKPOINT_SLOW_DISK_MS_MAX: Final = 10 * limits.SECOND_MS
# During a copy, every checkpoint adds the pages that it writes to the file. Many of them are the same each time.
CHECKPOINT_COPYING_MS: Final = 2 * limits.SECOND_MS
# A commit blocks the event loop, so a busy store commits sooner, unless a longer interval than the default is set.
CHECKPOINT_BUSY_BYTES: Final = 2 * limits.MIB
CHECKPOINT_BUSY_MS: Final = 100
CHECKPOINT_LOW_DISK_BYTES: Final = 64 * limits.KIB


class Replica:
    def __init__(
        self,
        context: NodeContext,
        on_applied: Callable[[LogEntry, ApplyResult | None], None],
        on_replaced: Callable[[], None],
        is_disputed: Callable[[], bool],
    ) -> None:
        """Build the state machine on this node's store, and the components for waits, events, snapshots and backups.

        ``on_applied`` is called after each log entry is applied. ``on_replaced`` is called after a snapshot has
        replaced the state. ``is_disputed`` returns whether another voter's state differs from this one.
        """
        config, store, node, clock = context.config, context.store, context.node, context.clock
        self._context = context
        # The cluster-wide settings in this node's configuration. Only the leader's settings take effect.
        self.own_settings = settings = _settings_from_config(config)
        # The replicated settings that were last compared with this node's.
        self._settings_seen: Settings | None = None
        self._checkpoint_started_ms = clock.monotonic_ms()
        # The previous process may have died before it compacted the log, and the next checkpoint may need that space.
        self._compacted_for_index = 0
        self._indexes_at_ticks = deque([store.checkpointed_index], maxlen=3)
        self.applier = applier = Applier(
            store,
            lambda: StateMachine(store.txn, settings),
            node.commit_queue.read,
            context.new_background(),
            on_applied,
        )
        self.log_time = LogTime(clock, queries.log_time_ms(store.txn), lambda: node.clock_offsets_ms.values())
        self.chunked_replies = ChunkedReplies(context)
        self.events = EventStream(applier, self.chunked_replies.run_job)
        self.events.start(applier.applied_index)
        self.waits = WaitRegistry(context.deadlines)
        self.snapshots = SnapshotManager(context, on_replaced, is_disputed)
        self.log_retention = LogRetention(context)
        self.backups = BackupManager(context, lambda: applier.applied_index)
        self.scan = StoreScan(context)

    @property
    def txn(self) -> ReadTxn:
        """The state at the applied index."""
        return self.applier.txn

    @property
    def applied_index(self) -> int:
        return self.applier.applied_index

    @property
    def machine(self) -> StateMachine:
        return self.applier.machine

    def run_once(self) -> None:
        """Checkpoint the store if that is due, and advance snapshots, backups and the scan."""
        now_ms = self._context.clock.monotonic_ms()
        self._indexes_at_ticks.append(self.applier.applied_index)
        self.applier.poll_checkpoint()
        if now_ms >= self._checkpoint_started_ms + self._checkpoint_interval_ms() and self.applier.start_checkpoint():
            self._checkpoint_started_ms = now_ms
        self._compact_log()
        self.snapshots.tick()
        self.backups.tick()
        self.scan.tick()

    def _checkpoint_interval_ms(self) -> float:
        """Return the interval between checkpoints: the configured one, adjusted for the load, the disk and copies."""
        if self.backups.awaits_commit:
            return 0
        slow_disk_ms = min(CHECKPOINT_INTERVAL_SYNCS * self._context.store.sync_latency_ms, CHECKPOINT_SLOW_DISK_MS_MAX)
        copying_ms = CHECKPOINT_COPYING_MS if self.snapshots.is_copying or self.backups.is_busy else 0
        interval_ms = self._context.config.storage.checkpoint_ms
        if interval_ms <= limits.CHECKPOINT_MS_DEFAULT and self._context.store.dirty_bytes >= CHECKPOINT_BUSY_BYTES:
            interval_ms = min(interval_ms, CHECKPOINT_BUSY_MS)
        # A checkpoint copies a whole page for each scattered change, so a large one may not fit on a nearly full disk.
        if self._context.node.journal.is_disk_low and self._context.store.dirty_bytes >= CHECKPOINT_LOW_DISK_BYTES:
            return copying_ms
        return max(interval_ms, slow_disk_ms, copying_ms)

    def checkpoint(self) -> None:
        """Make the store durable, waiting for the disk, and compact the Raft log."""
        self.applier.checkpoint()
        self._compact_log()

    def _compact_log(self) -> None:
        """Compact the Raft log once after each checkpoint, except for the entries that other members need."""
        index = self._context.store.checkpointed_index
        if index > self._compacted_for_index:
            self._compacted_for_index = index
            self.log_retention.compact(self.snapshots.compactable_index(index))

    @property
    def is_idle(self) -> bool:
        """Whether no checkpoint, snapshot or backup is in progress, and any uncommitted changes are a few ticks old."""
        store, index = self._context.store, self.applier.applied_index
        is_quiet = index in (store.committed_index, self._indexes_at_ticks[0])
        return is_quiet and not (self.applier.is_syncing or self.snapshots.is_busy or self.backups.is_busy)

    def when_applied(self, requester: Requester, rid: int, min_index: int, proceed: Callable[[], object]) -> None:
        """Call ``proceed`` as soon as ``min_index`` is applied. The wait is cancelled if the client disconnects."""
        if min_index <= self.applied_index:
            proceed()
            return

        def reached(in_time: bool) -> None:
            requester.on_close.pop(rid, None)
            if in_time:
                run_or_send_error(requester, rid, proceed)
            else:
                timeout_error = BrokerUnavailable(
                    f"this node is lagging and did not apply log entry {min_index} in time. Try again, or use another "
                    "node",
                    retry_after=0.1,
                )
                requester.send_error(rid, timeout_error)

        # The wait has the same time limit as a worker's long poll for tasks. ``wait_for_index`` returns a function that
        # cancels the wait, which is stored under the request's ID (``rid``).
        requester.on_close[rid] = self.waits.wait_for_index(min_index, limits.CLAIM_WAIT_MS_MAX, reached)

    def on_state_replaced(self) -> None:
        """Continue from an installed snapshot: reload derived state, finish the waits that it covers, and end
        subscriptions.
        """
        self.applier.on_state_replaced()
        self._compacted_for_index = index = self.applier.applied_index
        self.log_time.observe(queries.log_time_ms(self.applier.txn))
        self.events.on_state_replaced(index)
        self.waits.on_state_replaced(index)

    def warn_if_settings_differ(self) -> None:
        """Log a warning if the replicated settings differ from this node's configuration, once for each change."""
        settings = self.applier.machine.settings
        if settings is self._settings_seen:
            return
        self._settings_seen = settings
        own = attrs.asdict(self.own_settings)
        differences = {name: value for name, value in attrs.asdict(settings).items() if value != own[name]}
        if not settings.finished_keep_bytes:  # An old log sets this limit in a later entry than the others.
            differences.pop("finished_keep_bytes", None)
        if differences:
            self._context.log.warning(
                "this node's configuration differs from the leader's, whose settings apply", **differences
            )


def _settings_from_config(config: Config) -> Settings:
    return Settings(
        lease_ms=config.leases.lease_ms,
        crashes_max=config.leases.crashes_max,
        finished_keep_ms=config.retention.finished_keep_ms,
        finished_keep_tasks=config.retention.finished_keep_tasks,
        dead_keep_ms=config.retention.dead_keep_ms,
        tombstone_keep_ms=config.retention.tombstone_keep_ms,
        finished_keep_bytes=config.retention.finished_keep_bytes,
    )
