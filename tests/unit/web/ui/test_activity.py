"""The activity section's time ranges, charts and event markers."""

import attrs
import pytest

from tq.broker.stats.run_times import QUEUE_RESOLUTIONS
from tq.client.models import History, Mark, Timings
from tq.web.svg import charts
from tq.web.svg.charts import MARKERS_MAX, build_markers
from tq.web.ui.cluster_pages import TIME_RANGES, build_activity

STEPS = 360
BUSY = (100,) * STEPS
HISTORY = History(10.0, 0.0, BUSY, BUSY, (0,) * STEPS, BUSY, BUSY, (Mark(1_800.0, "leader", {"node": "n2"}),))
TOTAL = Timings(3_300.0, 300.0, 900, 90, (0.0, 1.0, 3.0), (0.1, 0.2, 0.3))
MEASURED = attrs.evolve(HISTORY, timings=(attrs.evolve(TOTAL, since=3_360.0, length=60.0),), timing_totals=(TOTAL,))


def build_chart(history: History, **query: str) -> charts.Chart:
    chart = build_activity(query, history).chart
    assert chart is not None
    return chart


def test_time_ranges_are_those_that_the_brokers_summarize() -> None:
    periods_ms = [count * each.step_ms for each in QUEUE_RESOLUTIONS.values() for count in each.total_steps]
    assert [time_range.length_s * 1000 for time_range in TIME_RANGES] == periods_ms


@pytest.mark.parametrize(("recorded_steps", "expected"), [(0, "5m"), (30, "5m"), (60, "15m"), (STEPS, "1h")])
def test_default_range_fits_the_recorded_history(recorded_steps: int, expected: str) -> None:
    history = attrs.evolve(HISTORY, submitted=(None,) * (STEPS - recorded_steps) + (1,) * recorded_steps)
    assert build_activity({"range": "unknown"}, history).time_range.name == expected


def test_throughput_chart_covers_the_chosen_range() -> None:
    hour, five_minutes = build_chart(HISTORY, range="1h"), build_chart(HISTORY, range="5m")
    assert hour.markers[0].x == pytest.approx(50, abs=0.5)
    assert five_minutes.markers == []
    assert five_minutes.lines[0].values == [10.0] * 30
    assert five_minutes.y_labels == ("10/s", "5/s")


def test_percentile_chart_has_values_only_where_tasks_completed() -> None:
    chart = build_chart(MEASURED, metric="wait", range="5m")
    assert [line.values for line in chart.lines] == [[None, value, None, None, None] for value in (0.0, 1.0, 3.0)]
    assert chart.y_labels == ("4\xa0s", "2\xa0s")
    assert build_chart(MEASURED, metric="run", range="5m").y_labels == ("400\xa0ms", "200\xa0ms")


def test_history_without_timings_has_throughput_but_no_percentiles() -> None:
    activity = build_activity({"metric": "wait"}, HISTORY)
    assert (activity.chart, activity.timings) == (None, None)
    assert build_chart(HISTORY).has_data


def test_empty_history_has_no_data() -> None:
    assert not build_chart(History(10.0, 0.0, (), (), (), (), (), ())).has_data


def test_line_has_gaps_and_shows_isolated_values_as_dots() -> None:
    line = charts.build_line("", [0, 1, None, None, 1], 1)
    assert (line.path, line.dots) == ("M0 99.0L250 1.0", "M1000 1.0h0")


def test_markers_are_grouped_and_captions_do_not_overlap() -> None:
    def mark(at: float) -> Mark:
        return Mark(at, "leader", {"node": "n2"})

    markers = build_markers([mark(at) for at in (-5, 1, 2, 50, 55, 60)], since=0, duration_s=100)
    assert [marker.x for marker in markers] == [1, 50, 55, 60]
    assert [marker.caption and marker.caption_side for marker in markers] == ["right", "left", "", "right"]
    assert len(build_markers([mark(at) for at in range(100)], since=0, duration_s=100)) == MARKERS_MAX
