"""Stores an embedded broker's version, settings and downgrade window for its successors.

Other brokers count the window from their own start. An embedded one may never run for that long, and a mere ``tq``
command can start it. Its window therefore begins when the application's workers run this release, and ends only while
they do.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Final

import structlog

from tq.broker.broker import Broker
from tq.model.owners import drops_owners
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.format_version import FORMATS
from tq.system import Clock
from tq.util import atomic_write
from tq.util.queue_directory import RECORD, WINDOW_VARIABLE, BrokerRecord, QueueDirectory
from tq.version import VERSION

PATHS_MAX: Final = 16


def read_settings(directory: QueueDirectory) -> dict[str, str]:
    """Return a starting broker's settings. A window of 0 was meant for the release that has stored it."""
    record = directory.read_record()
    if record.format < FORMATS[-1] and record.settings.get(WINDOW_VARIABLE) == "0":
        record = record._replace(settings={**record.settings, WINDOW_VARIABLE: ""})
    return record.merge_settings(os.environ)


def record_start(directory: QueueDirectory, settings: Mapping[str, str], broker: Broker, clock: Clock) -> None:
    """Store the record of a broker that has started to serve, and let it decide when the downgrade window ends."""
    record, gate = StoredRecord(directory, settings, broker.node.term), broker.remote_nodes.format_gate
    replica = broker.replica
    gate.find_upgrade_age_ms = lambda: record.find_window_age_ms(replica.machine.list_sessions(), clock.wall_ms())


class StoredRecord:
    """The record of a broker that has started to serve in the Raft term ``term``."""

    def __init__(self, directory: QueueDirectory, settings: Mapping[str, str], term: int) -> None:
        self._directory = directory
        previous = directory.read_record()
        # Each start begins a term, so a gap reveals even another release's broker that stores no record.
        is_continued = previous.format == FORMATS[-1] and previous.term + 1 == term
        paths = list(dict.fromkeys([directory.root, *previous.paths]))[:PATHS_MAX]
        self._store(BrokerRecord(VERSION, settings, FORMATS[-1], term, previous.upgraded_ms * is_continued, paths))

    def find_window_age_ms(self, sessions: Iterable[Session], now_ms: int) -> int:
        """Return how much of the downgrade window has passed, or 0 unless only upgraded workers are connected."""
        are_old = [drops_owners(session.features) for session in sessions]
        if not are_old:
            return 0
        upgraded_ms = 0 if any(are_old) else min(self._record.upgraded_ms or now_ms, now_ms)
        if upgraded_ms != self._record.upgraded_ms:
            self._store(self._record._replace(upgraded_ms=upgraded_ms))
        return now_ms - (upgraded_ms or now_ms)

    def _store(self, record: BrokerRecord) -> None:
        self._record = record
        try:
            atomic_write.replace_data_file(self._directory.path(RECORD), record.encode())
        except OSError as error:  # A broker on a full disk must still serve, so that tasks can be purged.
            structlog.get_logger("tq.broker").warning("cannot store the broker's settings", error=str(error))
