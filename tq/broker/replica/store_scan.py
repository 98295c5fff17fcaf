"""Verifies this node's rows about once a day, so that corruption is found while other nodes still have intact copies.

Each step reads a part of the latest commit on a background thread, and releases that commit again. One long transaction
would keep the store from reusing pages. The store records a finding, and the node keeps running. The scan begins
again after a restart.
"""

from functools import partial
from typing import Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.errors import Backpressure, DataDamaged
from tq.store.store import CopyAborted, RowPosition, StoreCopy

FIRST_SCAN_MS: Final = 10 * limits.MINUTE_MS
SCAN_INTERVAL_MS: Final = limits.DAY_MS
STEP_INTERVAL_MS: Final = 2 * limits.SECOND_MS
STEP_BYTES_MIN: Final = 256 * limits.KIB
"""The position is not stored, so a scan of a small store should finish long before the next restart."""


class StoreScan:
    def __init__(self, context: NodeContext) -> None:
        self._store, self._clock, self._log = context.store, context.clock, context.log
        self._background = context.new_background()
        self._copy: StoreCopy | None = None  # Set during a step.
        self._position: RowPosition | None = None  # None between scans.
        self._next_scan_ms = self._next_step_ms = self._clock.monotonic_ms() + FIRST_SCAN_MS

    def tick(self) -> None:
        if self._copy is not None:
            self._finish_step(self._copy)
        elif self._clock.monotonic_ms() >= self._next_step_ms and self._store.finding is None:
            self._start_step()

    def close(self) -> None:
        if self._copy is not None:
            self._copy.close()
        self._background.close()

    def _start_step(self) -> None:
        now_ms = self._clock.monotonic_ms()
        self._next_step_ms = now_ms + STEP_INTERVAL_MS
        if self._position is None:
            self._position, self._next_scan_ms = RowPosition(), now_ms + SCAN_INTERVAL_MS
        step_bytes = max(STEP_BYTES_MIN, self._store.statistics().used_bytes * STEP_INTERVAL_MS // SCAN_INTERVAL_MS)
        try:
            self._copy = self._store.copy()
        except Backpressure:
            return  # The store has too many open copies. The next step tries again.
        self._background.start(partial(self._run_step, self._copy, self._position, step_bytes))

    def _run_step(self, copy: StoreCopy, start: RowPosition, step_bytes: int) -> None:
        self._position = copy.verify_part(start, step_bytes)

    def _finish_step(self, copy: StoreCopy) -> None:
        try:
            if not self._background.poll():
                return
        except CopyAborted, DataDamaged:
            pass  # An aborted step is repeated, and the store has recorded any corruption as its finding.
        copy.close()
        self._copy = None
        if self._position is None:
            self._next_step_ms = self._next_scan_ms
            self._log.info("store scan found no corruption")
