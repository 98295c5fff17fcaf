"""``beat_scheduler = "tq"``: Celery's schedule, run by the cluster.

`celery beat` hands its entries to tq, whose leader submits their tasks from then on, each time once, whether a beat
runs or none or two. What tq cannot say stays with beat: the sun, arguments that are computed at each run, days of the
month and of the week in one entry (both must fit for Celery, one of them for cron), what all workers shall hear. So
does an entry with a mistake, and beat says at each run what that is.

The message of an entry is made by Celery, once, by a channel that keeps it. Its id
is that of the task that each run has.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, Final, TypeVar

import attrs
from celery import beat, schedules, signals

from tq.client.operations.schedules import CronSpec
from tq.client.specs import TaskSpec
from tq.contrib.celery_transport import scheduled_runs
from tq.contrib.celery_transport.batch import Batch
from tq.contrib.celery_transport.messages import NO_TAG, build_task_spec
from tq.contrib.celery_transport.transport import Channel, Transport
from tq.errors import InvalidRequest, TqError
from tq.model.cron import get_timetable

PER_RUN_OPTIONS: Final = {"eta", "countdown"}
"""Options whose values are reckoned from the moment of sending, and which tq cannot reckon."""
ORIGIN: Final = "beat@tq"
"""Who has sent the runs: the cluster, whichever beat has handed them over."""
STATIC_SCHEDULERS: Final = frozenset({"tq", "celery.beat:PersistentScheduler"})
"""Schedulers that know what stands in the settings, and no more."""
EXTERNAL_SCHEDULERS: Final = {
    "django_celery_beat": "django_celery_beat.schedulers:DatabaseScheduler",
    "redbeat": "redbeat.RedBeatScheduler",
    "sqlalchemy_celery_beat": "sqlalchemy_celery_beat.schedulers:DatabaseScheduler",
}
"""Those that keep schedules of their own, by the package that an app of theirs has loaded."""

INVALID_ENTRY_ERRORS: Final = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
"""What an entry with a mistake leads to, where Celery does not say ``SchedulingError``."""

T = TypeVar("T")

log = logging.getLogger("tq.contrib.under_celery.beat")  # logging configurations use this name


class CapturingChannel(Channel):
    """Keeps what is published to a queue; what all workers shall hear goes nowhere."""

    def __init__(self, connection: Transport, to_all: Collection[str]) -> None:
        """to_all: names of exchanges."""
        super().__init__(connection)
        self._fanout_exchanges = to_all
        self.captured: list[tuple[str, dict[str, Any]]] = []

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, batch: Batch | None = None, **kwargs: Any
    ) -> None:
        if exchange not in self._fanout_exchanges:
            super().basic_publish(message, exchange, routing_key, batch, **kwargs)

    def _put(self, queue: str, message: dict[str, Any], **kwargs: Any) -> None:
        self.captured.append((queue, message))


class Scheduler(beat.Scheduler):
    def setup_schedule(self) -> None:
        super().setup_schedule()
        transport = self.connection.transport
        if not isinstance(transport, Transport):
            raise InvalidRequest('beat_scheduler = "tq" requires tq as the broker. Set broker_url to tq://host:7379')
        self._ensure_connected()
        by = f"celery beat of {self.app.main}, queue {self.app.conf.task_default_queue}"
        known = {cron.name: cron for cron in self._call_with_retry(transport.tq.crons)}
        handed = set()
        for name, entry in list(self.schedule.items()):
            try:
                spec = self._build_cron_spec(entry, transport)
                if spec is not None:
                    taken = known.get(name)
                    if taken is not None and taken.by != by and taken.type != spec.task.type:
                        raise InvalidRequest(
                            f"the cluster already has a schedule with this name, for {taken.type}. Rename the entry"
                        )
                    self._call_with_retry(partial(transport.tq.set_cron_spec, spec, by=by))
            except (TqError, beat.SchedulingError, *INVALID_ENTRY_ERRORS) as error:  # the others run
                log.warning(
                    "beat: cannot move entry %s to the tq cluster, so this beat process will run it: %s", name, error
                )
                continue
            if spec is not None:
                handed.add(name)
                del self.schedule[name]
        for cron in known.values():
            if cron.by == by and cron.name not in handed:
                self._call_with_retry(partial(transport.tq.remove_cron, cron.name, by=by))
        self._warn_about_unsupported()
        log.info(
            "beat: the tq cluster runs %d schedule entries, and this beat process runs %d",
            len(handed),
            len(self.schedule),
        )

    def merge_inplace(self, entries: Mapping[str, Any]) -> None:
        good = {}
        for name, entry in entries.items():
            try:
                self.Entry(**{**entry, "name": name, "app": self.app})
            except INVALID_ENTRY_ERRORS as error:  # Celery's own scheduler ends there
                log.error("beat: ignoring the invalid schedule entry %s: %s", name, error)
            else:
                good[name] = entry
        super().merge_inplace(good)

    def _call_with_retry(self, ask: Callable[[], T]) -> T:
        """Until a broker answers, as Celery waits for its broker."""
        while True:
            try:
                return ask()
            except TqError as error:
                if not error.retryable:
                    raise
                log.warning("beat: a request to the tq cluster failed, retrying: %s", error)
                self._ensure_connected()

    def _warn_about_unsupported(self) -> None:
        """Of what an app may have had before, and has no more."""
        if signals.before_task_publish.receivers or signals.after_task_publish.receivers:
            log.warning(
                "beat: receivers of before_task_publish and after_task_publish are called only once, at startup, for "
                "entries that the tq cluster runs. They are not called for each run"
            )
        others = {scheduler for package, scheduler in EXTERNAL_SCHEDULERS.items() if package in sys.modules}
        for scheduler in sorted({*others, self.app.conf.beat_scheduler} - STATIC_SCHEDULERS):
            log.warning(
                "beat: schedules managed by %s will not run, because tq's scheduler reads only beat_schedule. If you "
                "use that scheduler, set beat_scheduler to it. It works with tq as the broker",
                scheduler,
            )

    def _build_cron_spec(self, entry: beat.ScheduleEntry, transport: Transport) -> CronSpec | None:
        """None: beat has to run it."""
        expression = to_cron_expression(entry.schedule)
        is_lazy = any(isinstance(value, beat.BeatLazyFunc) for value in (*(entry.args or ()), *entry.kwargs.values()))
        if expression is None or is_lazy or PER_RUN_OPTIONS & entry.options.keys():
            return None
        expires = entry.options.get("expires", getattr(self.app.tasks.get(entry.task), "expires", None))
        if expires is not None and not isinstance(expires, int | float):  # a date
            return None
        task = self._capture_task(entry, transport)
        return None if task is None else CronSpec(entry.name, expression, task, str(self.app.timezone), overlap="allow")

    def _capture_task(self, entry: beat.ScheduleEntry, transport: Transport) -> TaskSpec | None:
        """None: it does not go to one queue."""
        exchanges = [queue.exchange for queue in self.app.amqp.queues.values()]
        keeper = CapturingChannel(transport, {exchange.name for exchange in exchanges if exchange.type == "fanout"})
        own_headers = set(entry.options.get("headers") or ())
        with scheduled_runs.untraced():
            self.apply_async(entry, producer=self.app.amqp.Producer(keeper, auto_declare=False), advance=False)
        if len(keeper.captured) != 1:
            return None
        ((queue, message),) = keeper.captured
        message["headers"].update(id=None, root_id=None, origin=ORIGIN, expires=None)
        scheduled_runs.prepare_headers(message["headers"], entry, own_headers)
        message["properties"].update(delivery_tag=NO_TAG, correlation_id=None, reply_to=None)
        return attrs.evolve(build_task_spec(queue, message, transport.priorities), id=None)


def to_cron_expression(schedule: Any) -> str | None:
    """As tq has it."""
    if type(schedule) is schedules.crontab:
        minute, hour, weekday, day, month = map(str, schedule.__reduce__()[1])
        if weekday != "*" and day != "*":
            return None
        as_written = [minute, hour, day, month, weekday]
        try:
            get_timetable(" ".join(as_written), "UTC")
        except InvalidRequest:  # Celery has more forms: "sunday", hours from 22 to 2, sets of numbers
            numbers = (
                schedule.minute,
                schedule.hour,
                schedule.day_of_month,
                schedule.month_of_year,
                schedule.day_of_week,
            )
            for place, (text, meant) in enumerate(zip(as_written, numbers, strict=True)):
                if not text.startswith("*"):
                    as_written[place] = ",".join(map(str, sorted(meant)))
        return " ".join(as_written)
    if type(schedule) is schedules.schedule and not schedule.relative:
        return f"@every {int(schedule.run_every.total_seconds() * 1000)}ms"
    return None
