"""The overview, and the pages of queues, schedules, workers and nodes."""

from collections.abc import Mapping, Sequence
from typing import Final, cast
from urllib.parse import urlencode

import attrs
from starlette.responses import Response

from tq import limits
from tq.client.models import History, QueueInfo, TaskInfo, Timings
from tq.client.operations.api_keys import Change
from tq.diagnosis.failures import count_rollbacks
from tq.diagnosis.findings import Problem, rank_problems
from tq.diagnosis.inspection import list_problems
from tq.diagnosis.nodes import assess_health, format_headline, is_embedded_queue, list_newcomers
from tq.diagnosis.queues import are_embedded, check_queue, group_by_queue, list_fallbacks
from tq.model.status import ClusterStatus
from tq.web.api import crons, queues
from tq.web.overview import LEADER_TIMEOUT_S, Overview, fetch_or_none, fetch_overview, gather
from tq.web.svg import charts
from tq.web.ui import queue_form
from tq.web.ui.actions import DRAIN_EFFECT
from tq.web.ui.health_summary import (
    OUTAGES,
    Totals,
    arrange_problems,
    compute_metrics,
    compute_totals,
    describe_fault_tolerance,
    summarize_health,
)
from tq.web.ui.parameters import get_int_parameter, get_path_name, paginate
from tq.web.ui.site import PageRequest, may_run
from tq.web.ui.suggestions import suggest_first_submission

QUEUES_SHOWN: Final = 100
RUNNING_SCANNED_MAX: Final = 500
"""How many running tasks are examined to find each worker's longest-running task."""
CHANGES_SHOWN: Final = 5
PROBLEMS_SHOWN: Final = 3
"""How many problems the overview lists before it folds the rest, so that the chart starts on the first screen."""


async def show_overview(page: PageRequest) -> Response:
    """Render the home page, with the cluster's health, key metrics, activity chart, queues and recent changes."""
    query = page.request.query_params
    is_day = needs_day_history(query)
    # These run concurrently, because each waits for a leader that may be unavailable.
    overview: Overview
    overview, changes, day_history = await gather(
        lambda: fetch_overview(page.context),
        lambda: _fetch_recent_changes(page),
        lambda: _fetch_day_history(page, is_day),
    )
    metrics = compute_metrics(overview)
    health = summarize_health(overview, metrics)
    totals = await _fetch_totals(page, overview.history) if metrics.completed_per_s == 0 else None
    history = day_history if is_day else overview.history
    top_problems, other_problems = arrange_problems(overview.problems, PROBLEMS_SHOWN)
    return page.render(
        "overview.html",
        health=health,
        top_problems=top_problems,
        other_problems=other_problems,
        failures=overview.failures or (),
        rollbacks=count_rollbacks(overview.queues, overview.failures),
        metrics=metrics,
        totals=totals,
        activity=build_activity(query, history and _filter_marks(history, overview.status)),
        queues=_sort_by_wait(overview.queues),
        workers=overview.workers,
        cluster=overview.status,
        cluster_summary=describe_fault_tolerance(overview.status["may_lose"]),
        source=page.site.record_cluster_info(overview.status),
        recent_rates=_get_recent_rates(overview.history),
        severity=health.severity,
        changes=changes,
        first_submit=suggest_first_submission(overview.workers),
    )


async def show_queues(page: PageRequest) -> Response:
    """Render one page of the queues whose names contain the ``name`` parameter, longest wait first."""
    client = page.context.client
    all_queues, workers, history = await gather(
        client.queues,
        lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
        lambda: fetch_or_none(client.history(timeout=LEADER_TIMEOUT_S)),
    )
    name = page.request.query_params.get("name", "").strip()
    matching = [queue for queue in _sort_by_wait(all_queues) if name.casefold() in queue.name.casefold()]
    skip = get_int_parameter(page.request, "skip")
    return page.render(
        "queues.html",
        queues=matching[skip : skip + QUEUES_SHOWN],
        skip=skip,
        total=len(matching),
        name=name,
        has_any=bool(all_queues),
        rollbacks=await _fetch_rollbacks(page, matching),
        workers=workers,
        recent_rates=_get_recent_rates(history),
    )


async def show_queue(page: PageRequest) -> Response:
    """Render a queue's page, with its activity, settings and problems. An unknown queue can get settings too."""
    request, client = page.request, page.context.client
    name = get_path_name(request)
    is_day = needs_day_history(request.query_params)
    existing, workers, history, status = await gather(
        lambda: queues.find_queue(page.context, name),
        lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
        lambda: fetch_or_none(client.history(day=is_day, queue=name, timeout=LEADER_TIMEOUT_S)),
        lambda: fetch_or_none(client.cluster_status(timeout=LEADER_TIMEOUT_S)),
    )
    queue = existing or QueueInfo(name)
    own_workers = None if workers is None else group_by_queue(workers).get(name, [])
    is_embedded = page.site.renderer.is_embedded or are_embedded(workers)
    return page.render(
        "queue.html",
        queue=queue,
        is_unknown=existing is None and not own_workers,
        workers=workers,
        activity=build_activity(request.query_params, history and _filter_marks(history, status, name)),
        defaults=_get_queue_defaults(status),
        limit_fields=queue_form.LIMIT_FIELDS,
        duration_fields=queue_form.DURATION_FIELDS,
        problems=rank_problems(check_queue(queue, own_workers, list_fallbacks(workers), is_embedded=is_embedded)),
        rollbacks=await _fetch_rollbacks(page, [queue]),
        run_times=() if history is None else history.run_times,
    )


async def show_schedules(page: PageRequest) -> Response:
    """Render one page of the schedules. It starts at the schedule ``name``, or after the schedule ``after``."""
    query = page.request.query_params
    return page.render(
        "crons.html", **await crons.load_page(page.context, query.get("name", "").strip(), query.get("after", ""))
    )


async def show_workers(page: PageRequest) -> Response:
    """Render the connected workers, each with its longest-running task.

    Only the leader can list workers. If it is unavailable, the template receives None instead of a list.
    """
    all_workers = await fetch_or_none(page.context.client.workers(timeout=LEADER_TIMEOUT_S))
    workers, pagination = paginate(page.request, sorted(all_workers or (), key=lambda worker: worker.name))
    running = await page.context.client.list(state="running", oldest_first=True, limit=RUNNING_SCANNED_MAX)
    longest_task_by_worker: dict[str, TaskInfo] = {}
    for task in sorted(running.tasks, key=lambda task: task.started_at or 0.0):
        longest_task_by_worker.setdefault(task.worker or "", task)
    return page.render(
        "workers.html",
        workers=None if all_workers is None else workers,
        longest=longest_task_by_worker,
        drain_effect=DRAIN_EFFECT,
        pagination=pagination,
    )


async def show_cluster(page: PageRequest) -> Response:
    """Render the cluster page, with the nodes, their problems, and the new nodes that are waiting to be added.

    The template's ``source`` is the cluster name and the responding node, which the page header shows.
    """
    status = cast(ClusterStatus, await page.context.client.cluster_status())
    problems = list_problems(status, (), None)
    return page.render(
        "cluster.html",
        cluster=status,
        problems=problems,
        newcomers=list_newcomers(status),
        cluster_summary=_summarize_cluster(status, problems),
        source=page.site.record_cluster_info(status),
    )


async def _fetch_rollbacks(page: PageRequest, queue_infos: Sequence[QueueInfo]) -> dict[str, int]:
    has_dead = any(queue.dead for queue in queue_infos)
    failures = await fetch_or_none(page.context.client.failures(timeout=LEADER_TIMEOUT_S)) if has_dead else None
    return count_rollbacks(queue_infos, failures)


async def _fetch_day_history(page: PageRequest, is_needed: bool) -> History | None:
    if not is_needed:
        return None
    return await page.context.cache.get_or_fetch(
        "day history", lambda: fetch_or_none(page.context.client.history(day=True, timeout=LEADER_TIMEOUT_S))
    )


async def _fetch_totals(page: PageRequest, hour: History | None) -> Totals | None:
    """Count the tasks of the last day, or of the last hour if the brokers have recorded nothing before that."""
    if hour is None:
        return None
    has_full_hour = bool(hour.submitted) and hour.submitted[0] is not None
    return compute_totals(await _fetch_day_history(page, has_full_hour) or hour)


async def _fetch_recent_changes(page: PageRequest) -> Sequence[Change]:
    """Return the latest audit log entries, or nothing if they are unavailable or the visitor may not read them."""
    if not may_run(page, "list_audit"):
        return ()
    client = page.context.client
    changes = await page.context.cache.get_or_fetch(
        "changes", lambda: fetch_or_none(client.audit(limit=CHANGES_SHOWN, timeout=LEADER_TIMEOUT_S))
    )
    return changes or ()


def _get_queue_defaults(status: ClusterStatus | None) -> dict[str, float | None]:
    """Return the default, in seconds, of each queue setting that has one."""
    retention = {} if status is None else status.get("retention", {})
    defaults_ms = {
        "result_ttl": limits.RESULT_TTL_MS_DEFAULT,
        "finished_keep": retention.get("finished_keep_ms"),
        "dead_keep": retention.get("dead_keep_ms"),
    }
    return {name: None if value is None else value / 1000 for name, value in defaults_ms.items()}


def _get_recent_rates(history: History | None) -> dict[str, tuple[float, float, float]]:
    """Return each queue's recent rates of submissions, completions and failed attempts."""
    return {} if history is None else history.lately


def _filter_marks(history: History, status: ClusterStatus | None, queue: str | None = None) -> History:
    """Return an activity history without the chart events (``marks``) that would only distract.

    Those are the elections of a single node, which becomes the leader at every start, and with ``queue``, the events
    of other queues.
    """
    is_single_node = status is not None and len(status["nodes"]) == 1
    marks = [mark for mark in history.marks if not (is_single_node and mark.kind == "leader")]
    if queue is not None:
        marks = [mark for mark in marks if mark.facts.get("queue", queue) == queue]
    return attrs.evolve(history, marks=tuple(marks))


def _sort_by_wait(unsorted: Sequence[QueueInfo]) -> list[QueueInfo]:
    """Sort queues by the age of their oldest pending task, longest wait first, and then by name."""
    return sorted(unsorted, key=lambda queue: (-queue.longest_wait if queue.pending_total else 0.0, queue.name))


def _summarize_cluster(status: ClusterStatus, problems: Sequence[Problem]) -> str:
    """Return the cluster page's headline, with the cluster's health, leader and fault tolerance."""
    if is_embedded_queue(status):
        return format_headline(status)
    for problem in problems:
        if problem.code in OUTAGES:
            headline, _details = OUTAGES[problem.code]
            return f"Unavailable. {headline}"
    health, leader = assess_health(status), status["cluster"]["leader"]
    if len(status["nodes"]) == 1:
        return f"{health}. {leader} is the only node."
    tolerated_failures = status["may_lose"]
    return f"{health}. Leader: {leader}. {describe_fault_tolerance(tolerated_failures)}"


# ---- Activity ----
# The activity section of the overview and of a queue's page: a chart of one metric over a chosen time range.


@attrs.frozen
class TimeRange:
    """A period that ends now. ``name`` is its value in the URL, and ``label`` is its text in the selector."""

    name: str
    label: str
    description: str
    length_s: int

    @property
    def needs_day_history(self) -> bool:
        """Whether the range is longer than an hour, so that its chart needs the statistics of the last day."""
        return self.length_s > HOUR_S


HOUR_S: Final = 3_600
TIME_RANGES: Final = (
    TimeRange("5m", "5 min", "the last 5 minutes", 300),
    TimeRange("15m", "15 min", "the last 15 minutes", 900),
    TimeRange("1h", "1 h", "the last hour", HOUR_S),
    TimeRange("6h", "6 h", "the last 6 hours", 6 * HOUR_S),
    TimeRange("24h", "24 h", "the last 24 hours", 24 * HOUR_S),
)
"""The brokers report percentiles over exactly these periods (``History.timing_totals``)."""
METRICS: Final = {"throughput": "Throughput", "wait": "Wait time", "run": "Run time"}
DEFAULT_METRIC: Final = "throughput"


@attrs.frozen
class Choice:
    """A link in a selector. Its query keeps the page's other parameters."""

    label: str
    query: str
    is_selected: bool


@attrs.frozen
class Activity:
    """The content of the activity section.

    Attributes:
        metric: A key of ``METRICS``.
        chart: None if the brokers did not respond.
        timings: The wait and run time percentiles over the whole time range, or None in the same cases.
    """

    metric: str
    time_range: TimeRange
    metric_choices: list[Choice]
    range_choices: list[Choice]
    chart: charts.Chart | None
    timings: Timings | None


def needs_day_history(query: Mapping[str, str]) -> bool:
    """Return whether the time range in a page's query is longer than the history of the last hour."""
    return any(option.name == query.get("range") and option.needs_day_history for option in TIME_RANGES)


def build_activity(query: Mapping[str, str], history: History | None) -> Activity:
    """Build the section for the ``metric`` and ``range`` in a page's query. Unknown values select the defaults.

    ``history`` must cover the last day if ``needs_day_history`` returns True, and the last hour otherwise.
    """
    metric = query["metric"] if query.get("metric") in METRICS else DEFAULT_METRIC
    chosen_range = next((option for option in TIME_RANGES if option.name == query.get("range")), None)
    time_range = chosen_range or _choose_default_range(history)
    totals = () if history is None else history.timing_totals
    timings = next((total for total in totals if total.length == time_range.length_s), None)
    chart = None
    if history is not None and metric == "throughput":
        chart = charts.build_throughput_chart(history, time_range.length_s)
    elif history is not None and timings is not None:
        chart = charts.build_percentile_chart(history, timings, is_wait=metric == "wait")
    return Activity(
        metric,
        time_range,
        [Choice(label, urlencode({**query, "metric": name}), name == metric) for name, label in METRICS.items()],
        [
            Choice(range_option.label, urlencode({**query, "range": range_option.name}), range_option is time_range)
            for range_option in TIME_RANGES
        ],
        chart,
        timings,
    )


def _choose_default_range(history: History | None) -> TimeRange:
    """Return the last hour, or the shortest range that holds all the data if the cluster has recorded less."""
    # `submitted` has one count per interval of `step` seconds. The count is None for an interval without data.
    recorded_s = HOUR_S if history is None else history.step * sum(count is not None for count in history.submitted)
    return next(option for option in TIME_RANGES if option.length_s >= min(recorded_s, HOUR_S))
