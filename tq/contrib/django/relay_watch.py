"""Lets a Django worker report an outbox that no relay is sending. The brokers cannot see its tasks."""

from __future__ import annotations

import logging
import threading
from typing import Final

from django.conf import settings

from tq.contrib.django.outbox_relay import DjangoDatabase
from tq.contrib.outbox.database import Database, use_database
from tq.errors import ConfigError
from tq.system import RealClock

INTERVAL_S: Final = 15.0  # A standby relay needs ten seconds to take over.
DEBUG_INTERVAL_S: Final = 5.0

log: Final = logging.getLogger("tq.outbox")


class RelayWatch:
    """Compares the outbox between two checks. A row's age would prove nothing, because it may have just committed."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._previous: object = None
        self._reported_row: object = None

    def check(self) -> None:
        """Warn once if the same row is still the oldest, and no relay has used the lease since the previous check."""
        database = self._database
        try:
            with use_database(database), database.read_only():
                ((oldest_row,),) = database.run("SELECT MIN(seq) FROM tq_outbox WHERE error IS NULL")
                ((leased_until_ms,),) = database.run("SELECT MAX(until_ms) FROM tq_outbox_relay")
        except ConfigError as error:  # A worker may lack access to these tables, and needs none for its tasks.
            log.debug("tq: cannot check the outbox: %s", error.message)
            self._previous = None
            return
        previous, self._previous = self._previous, (oldest_row, leased_until_ms)
        is_leased = (leased_until_ms or 0) > RealClock().wall_ms()
        if previous == self._previous and not is_leased and oldest_row not in (None, self._reported_row):
            self._reported_row = oldest_row
            log.warning(
                "tq: tasks are waiting in the outbox, and no relay is sending them. Start this worker with "
                "`--outbox`, or run `manage.py tq_outbox`. If a relay is running, check its log."
            )

    def run(self, interval_s: float) -> None:
        pause = threading.Event()
        while not pause.wait(interval_s):
            self.check()


def watch_relay() -> None:
    """Check the ``TQ_OUTBOX`` database, if there is one, for as long as this process runs."""
    if getattr(settings, "TQ_OUTBOX", None) in list(settings.DATABASES):
        watch, interval_s = RelayWatch(DjangoDatabase()), DEBUG_INTERVAL_S if settings.DEBUG else INTERVAL_S
        threading.Thread(target=watch.run, args=[interval_s], name="tq-outbox-watch", daemon=True).start()
