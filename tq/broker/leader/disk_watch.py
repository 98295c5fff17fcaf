"""Free disk: below the watermark submissions are refused, and the last of it is kept for what makes room again.

Theory
- What the store has in its file and does not use counts as free, because the next changes go there; so does the log
  that can be cut. While the disk is ``tight`` the log keeps, for members that are behind, as much as is still free
  above the watermark, and nothing below it: a member that lacks what was cut needs a copy of the state, and for that
  there may be no room. What is on its way to the disk does not count.
- Results go on below the watermark, but none of them gets at the **reserve**, however they are batched: what has no
  room above it is refused, and reported again. Short ones are no burden. The reserve is for claims, cancels and purges:
  LMDB writes to new places before it frees old ones, so on a full disk nothing could be deleted.
- Nothing is taken that the disk itself has no room for, be the store as empty as it may: first it stands in the log.
- A leader may have room and still must not take more: if the followers that have room are too few to commit anything,
  the next entries would fill the disks of the others, and those nodes stop. A follower that is away counts as one
  without room while another has none; if all that is wrong is that some are away, this is not the disk's affair.
- Between two looks it is reckoned what was taken since, so that a burst does not pass the mark unseen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from math import inf
from statistics import linear_regression
from typing import Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.periodic import Propose
from tq.broker.leader.proposer import Proposer
from tq.errors import DiskFull
from tq.raft.log.journal import LOW_DISK_SEGMENT_BYTES
from tq.statemachine.commands import Checkpoint, Command, Remember, Report, Settle, Submit
from tq.system import Clock, Disk, RealDisk

CHECK_INTERVAL_MS = 1_000
COPIES = 2  # what is taken stands in the log, and then in the store
RESERVE_BYTES_MAX = 64 * limits.MIB
TIGHT_BYTES = 64 * limits.MIB  # above the watermark: the log is cut before anything is refused
DATA_COMMANDS = (Submit, Report, Checkpoint, Remember, Settle)  # of what users want to keep
SMALL_ITEM_BYTES = 1 * limits.KIB  # what a task is that is no burden
SAMPLE_INTERVAL_MS: Final = 600_000
SAMPLES_MAX: Final = 144
SAMPLES_MIN: Final = 18
"""Three hours: a cluster that was just started fills its disk, and then does not."""
FORECAST_HORIZON_MS: Final = 90 * 86_400_000


class DiskUsage:
    """What of the disk is taken only for the moment, and what is about to be taken."""

    def __init__(self, context: NodeContext, proposer: Proposer) -> None:
        self._store = context.store
        self._journal = context.node.journal
        self._proposer = proposer
        self._accepted_since_idle_bytes = 0  # taken since all was done last

    @property
    def compactable_log_bytes(self) -> int:
        """Of the log, that go when it is cut."""
        return max(0, self._journal.statistics().bytes - LOW_DISK_SEGMENT_BYTES)

    @property
    def reusable_bytes(self) -> int:
        """That the store has and does not use."""
        store = self._store.statistics()
        return max(0, store.file_bytes - store.used_bytes)

    @property
    def dirty_bytes(self) -> int:
        """That the store will write."""
        return self._store.dirty_bytes

    def pending_bytes(self, taken_bytes: int) -> int:
        """What the log will write, and then the store; ``taken_bytes`` were taken since this was asked last."""
        proposer = self._proposer
        self._accepted_since_idle_bytes = 0 if proposer.is_idle else self._accepted_since_idle_bytes + taken_bytes
        queued_bytes = proposer.statistics().queued_bytes
        return queued_bytes + min(max(0, self._accepted_since_idle_bytes - queued_bytes), limits.BATCH_BYTES_MAX)


class DiskWatch:
    """
    Attributes:
        free_bytes: of the disk.
        is_tight: the watermark is near.
        log_bytes_max: what the log may keep for members that are behind; None: as much as was configured.
    """

    def __init__(self, disk: Disk, clock: Clock, free_bytes_min: int, use: DiskUsage) -> None:
        self._disk = disk
        self._clock = clock
        self._usage = use
        self._free_bytes_min = free_bytes_min
        self._reserve_bytes = min(free_bytes_min // 2, RESERVE_BYTES_MAX)
        self._next_check_ms = 0
        self._accepted_bytes = 0  # since the last look
        self._slack_bytes = 0  # may be taken before the next one
        self._disk_bytes: float = inf  # free on the disk itself; without end while that is far from the mark
        self._available_bytes: float = inf  # with what can be used again, less the reserve; likewise
        self._low_peers: dict[str, int] = {}  # their free bytes
        self._is_low = False
        self.free_bytes = 0
        self.is_tight = False
        self.log_bytes_max: int | None = None
        self._reserve: DiskReserve | None = None
        self._trend = DiskTrend()
        self._measure()

    def set_reserve(self, disk_reserve: DiskReserve) -> None:
        """Room for a disk that others fill. Call it before anything is written."""
        self._reserve = disk_reserve
        self._measure()

    def run_once(self) -> None:
        if self._clock.monotonic_ms() >= self._next_check_ms:
            self._measure()

    @property
    def is_low(self) -> bool:
        """From the look that found too little until one finds a twentieth more than the watermark. While it is low each
        question is a look: others remember the answer for longer."""
        if self._is_low or self._accepted_bytes > self._slack_bytes:
            self._measure()
        return self._is_low

    @property
    def full_in_ms(self) -> int | None:
        """When submissions will be refused, if it goes on so; None: not soon."""
        return self._trend.full_in_ms(self._clock.monotonic_ms())

    def _measure(self) -> None:
        self._next_check_ms = self._clock.monotonic_ms() + CHECK_INTERVAL_MS
        taken_bytes, self._accepted_bytes = self._accepted_bytes, 0
        mark = self._free_bytes_min
        bound = mark * 21 // 20 if self._is_low else mark
        self.free_bytes = self._disk.free_bytes()
        if self._reserve is not None and self._reserve.adjust(
            self.free_bytes, self._reserve_bytes, is_tight=self.free_bytes < 2 * mark + TIGHT_BYTES
        ):
            self.free_bytes = self._disk.free_bytes()
        self._trend.add_sample(self._clock.monotonic_ms(), self.free_bytes - mark)
        coming_bytes = self._usage.pending_bytes(taken_bytes)
        log_bytes, store_bytes = self.free_bytes - coming_bytes, self._usage.dirty_bytes + coming_bytes
        left_bytes = log_bytes - store_bytes - mark
        self.is_tight = left_bytes < TIGHT_BYTES
        self.log_bytes_max = max(0, left_bytes) if self.is_tight else None
        self._is_low = False
        self._disk_bytes = self._available_bytes = inf
        if mark and self.is_tight:
            reusable_bytes = self._usage.reusable_bytes
            self._disk_bytes = log_bytes - max(0, store_bytes - reusable_bytes)
            room_bytes = log_bytes - store_bytes + reusable_bytes + self._usage.compactable_log_bytes
            self._is_low = room_bytes < bound or self._disk_bytes < self._reserve_bytes // 2
            if self._is_low:
                self._available_bytes = room_bytes - self._reserve_bytes
            left_bytes = min(room_bytes - mark, self._disk_bytes)
        self._slack_bytes = max(0, left_bytes) // (2 * COPIES)

    # ---- the others -------------------------------------------------------------------------------------

    def on_peer_report(self, peer: str, is_low: bool, free_bytes: int = 0) -> None:
        """What another node said of its own disk."""
        if is_low:
            self._low_peers[peer] = free_bytes
        else:
            self._low_peers.pop(peer, None)

    def are_followers_low(self, followers: Collection[str], reachable: Collection[str]) -> bool:
        """Whether those that are there and have room are too few for a majority, and disks are among the reasons."""
        return self._followers_bytes(followers, reachable) < inf

    def _followers_bytes(self, followers: Collection[str], reachable: Collection[str]) -> float:
        """What is free at as many of them as a majority needs; without end if that is not low."""
        if self._low_peers.keys().isdisjoint(followers):
            return inf
        free = [self._low_peers.get(peer, inf) if peer in reachable else 0 for peer in followers]
        return sorted(free, reverse=True)[(len(free) + 1) // 2 - 1]

    # ---- what is taken ----------------------------------------------------------------------------------

    def guard(self, propose: Propose, followers: Collection[str], reachable: Collection[str]) -> Propose:
        """``propose``, but what has no room raises DiskFull."""

        def guarded(command: Command, operations: int, size: int, done: Callable[[object, int], None]) -> None:
            self._accepted_bytes += size
            if size > operations * SMALL_ITEM_BYTES and isinstance(command, DATA_COMMANDS):
                is_low = self.is_low
                room_bytes = self._disk_bytes
                if not isinstance(command, Submit) and (is_low or self._low_peers):
                    others_bytes = self._followers_bytes(followers, reachable) - self._reserve_bytes
                    room_bytes = min(room_bytes, self._available_bytes, others_bytes)
                if COPIES * size > room_bytes:
                    raise _disk_full_error(size, max(0, int(room_bytes) // COPIES))
            propose(command, operations, size, done)

        return guarded


def _disk_full_error(size: int, bound: int) -> DiskFull:
    return DiskFull(
        f"a disk in the cluster is nearly full: this request has {size:,} bytes, but only requests of up to {bound:,} "
        "bytes are accepted now. Free some disk space. You can still cancel and purge tasks",
        retry_after=2,
        detail={"value": size, "bound": bound},
    )


class DiskTrend:
    """When the disk will be full, if it goes on filling up as in the last day."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=SAMPLES_MAX)

    def add_sample(self, now_ms: int, left_bytes: int) -> None:
        """So much may still be taken. Call it as often as you like."""
        if not self._samples or now_ms - self._samples[-1][0] >= SAMPLE_INTERVAL_MS:
            self._samples.append((now_ms, left_bytes))

    def full_in_ms(self, now_ms: int) -> int | None:
        """None: not within SOON_MS, or nobody can tell yet."""
        if len(self._samples) < SAMPLES_MIN:
            return None
        slope, start = linear_regression(*zip(*self._samples, strict=True))
        if slope >= 0:
            return None
        left_ms = max(0, round(-start / slope) - now_ms)
        return left_ms if left_ms <= FORECAST_HORIZON_MS else None


class DiskReserve:
    """Room that is held back for a broker that finds the disk full: given up then, and taken again when there is more.

    What others write there does not ask for the watermark. Without room of its own a broker could be started, but not
    write the first entry of its log, and so nobody could purge anything. The room is taken by the lock file: that has
    no other content. ``disk`` must be locked by this process.
    """

    def __init__(self, disk: RealDisk) -> None:
        self._disk = disk
        self._is_supported = True

    def adjust(self, free_bytes: int, size: int, *, is_tight: bool) -> bool:
        """Hold ``size`` bytes back, or give them up. Whether what is free has changed. Raises OSError."""
        if self._disk.reserved_bytes:
            if free_bytes >= size:
                return False
            self._disk.reserve(0)
        elif is_tight or not size or not self._is_supported:
            return False
        else:
            try:
                self._disk.reserve(size)
            except OSError:  # it is a wish: there are file systems that cannot
                self._is_supported = False
        return True
