"""Stores an embedded broker's version, settings and downgrade window for its successors.

Other brokers count the window from their own start. An embedded one may never run for that long.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import structlog

from tq.broker.broker import Broker
from tq.statemachine.format_version import FORMATS
from tq.system import Clock
from tq.util import atomic_write
from tq.util.queue_directory import RECORD, BrokerRecord, QueueDirectory
from tq.version import VERSION

PATHS_MAX: Final = 16


def record_start(directory: QueueDirectory, settings: Mapping[str, str], broker: Broker, clock: Clock) -> None:
    """Continue the stored downgrade window, and store the record of a broker that has started to serve."""
    now_ms, term = clock.wall_ms(), broker.node.term
    previous = directory.read_record()
    upgraded_ms = find_window_start_ms(previous, term, now_ms)
    broker.remote_nodes.format_gate.set_upgrade_age(now_ms - upgraded_ms)
    paths = list(dict.fromkeys([directory.root, *previous.paths]))[:PATHS_MAX]
    record = BrokerRecord(VERSION, settings, FORMATS[-1], term, upgraded_ms, paths)
    try:
        atomic_write.replace_data_file(directory.path(RECORD), record.encode())
    except OSError as error:  # A broker on a full disk must still serve, so that tasks can be purged.
        structlog.get_logger("tq.broker").warning("cannot store the broker's settings", error=str(error))


def find_window_start_ms(previous: BrokerRecord, term: int, now_ms: int) -> int:
    """Return the stored start, unless another release may have served the directory since then.

    Each start begins a Raft term, so a gap reveals even a broker that stores no record.
    """
    is_continued = previous.format == FORMATS[-1] and previous.term + 1 == term
    return min(previous.upgraded_ms, now_ms) if is_continued else now_ms
