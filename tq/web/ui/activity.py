"""The activity section of the overview and of a queue's page: a chart of one metric over a chosen time range."""

from collections.abc import Mapping
from typing import Final
from urllib.parse import urlencode

import attrs

from tq.client.models import History, Timings
from tq.web.svg import charts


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
