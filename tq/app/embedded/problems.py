"""The findings of ``tq doctor`` in an embedded application: ``Embedded.problems`` and their log."""

import logging
import os
import threading
from typing import Any, Final, Self

import attrs

from tq.app.embedded.interfaces import EmbeddableApp
from tq.client.sync_client import Client
from tq.diagnosis import rules
from tq.diagnosis.findings import Problem
from tq.diagnosis.inspection import Inspection, report_gap
from tq.errors import ConfigError
from tq.protocol.addresses import EMBEDDED
from tq.system import RealClock
from tq.util.queue_directory import PROBLEMS_LOCK, FileLock, QueueDirectory
from tq.util.redact import mask_secrets
from tq.util.suggested_commands import address_command, address_commands
lazy from tq.diagnosis.findings import format_fix
lazy from tq.diagnosis.news import ProblemNews
lazy from tq.observability.log_format import escape_entry


def find_problems(app: EmbeddableApp) -> list[Problem]:
    if (obstacle := _find_obstacle(app)) is not None:
        return [obstacle]
    inspection = Inspection()
    inspection.fetch(app.client)
    return _list_problems(app, inspection)


async def afind_problems(app: EmbeddableApp) -> list[Problem]:
    async def call(method: str, **options: Any) -> object:
        return await app.acall(getattr(Client, method), **options)

    if (obstacle := _find_obstacle(app)) is not None:
        return [obstacle]
    inspection = Inspection()
    await inspection.afetch(call)
    return _list_problems(app, inspection)


def report_absent_relay() -> Problem:
    return rules.NO_RELAY.find().problem


def _find_obstacle(app: EmbeddableApp) -> Problem | None:
    """Return why the app has no usable client. It must not ask an unrelated broker at the default address."""
    if not (app.has_client_override or app.brokers or os.environ.get("TQ_BROKERS")):
        return rules.NOT_EMBEDDED.find().problem
    try:
        _ = app.client
    except ConfigError as error:
        return report_gap("the queue", error)
    return None


def _list_problems(app: EmbeddableApp, inspection: Inspection) -> list[Problem]:
    brokers = None if app.has_client_override else app.brokers or os.environ.get("TQ_BROKERS")
    return [
        attrs.evolve(
            problem,
            text=address_commands(problem.text, brokers),
            action=address_commands(problem.action, brokers),
            command=address_command(problem.command, brokers),
        )
        for problem in [*inspection.list_problems(), *inspection.list_gaps()]
    ]


# ---- The log ----
#
# Logs the findings of ``tq doctor`` in an embedded application, whose owner rarely runs that command.


FIRST_CHECK_S: Final = 10.0
CHECK_S: Final = 30.0
STOP_S: Final = 2.0


class ProblemWatch:
    """A context manager that logs new problems. Only one of the processes that share a queue does that work.

    It closes ``client``, which ends a check that is waiting for the broker.
    """

    def __init__(self, directory: QueueDirectory, client: Client) -> None:
        self._directory = directory
        self._client = client
        self._clock = RealClock()
        self._watched_since = self._clock.wall_ms() / 1000
        self._lock: FileLock | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="tq-problem-watch", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._closed.set()
        self._client.close()
        self._thread.join(STOP_S)
        if self._lock is not None:
            self._lock.close()

    def _run(self) -> None:
        if self._closed.wait(FIRST_CHECK_S):  # A short script does not need the following modules.
            return

        log = logging.getLogger("tq.problems")  # The host's `dictConfig` would disable a logger from import time.
        news, address = ProblemNews(), EMBEDDED + self._directory.root
        while True:
            if self._is_responsible():
                inspection = Inspection()
                inspection.fetch(self._client)
                if self._closed.is_set():
                    return
                for each in news.update(inspection, now_s=self._clock.monotonic_s(), watched_since=self._watched_since):
                    line = address_commands(f"{each}{format_fix(each)}", address)
                    log.warning("tq: %s.", mask_secrets(escape_entry(line)))  # It can quote a task's error.
            else:
                self._watched_since = self._clock.wall_ms() / 1000
            if self._closed.wait(CHECK_S):
                return

    def _is_responsible(self) -> bool:
        try:
            self._lock = self._lock or self._directory.try_lock(PROBLEMS_LOCK)
        except OSError:  # A full disk must be reported although the file cannot be created.
            return True
        return self._lock is not None
