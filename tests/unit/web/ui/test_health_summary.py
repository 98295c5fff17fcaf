"""The overview's health summary and metrics."""

import re
from typing import Any

import attrs
import pytest

from tests.unit.diagnosis.sample_status import CHARGES, DEAD, HEALTHY_STATUS, MAIL, NODE, TYPO, WORKER
from tq.client.models import History, Mark, QueuePause, QueueSettings
from tq.diagnosis.findings import Problem
from tq.web.overview import Overview
from tq.web.ui.health_summary import (
    Totals,
    arrange_problems,
    compute_metrics,
    compute_totals,
    select_top_problems,
    summarize_health,
)

HOUR = 360
QUIET = (0,) * HOUR
HISTORY = History(10.0, 0.0, QUIET, (100,) * HOUR, QUIET, QUIET, QUIET, (Mark(1_800.0, "leader", {"node": "n2"}),))
SPARSE_HISTORY = attrs.evolve(HISTORY, completed=(*QUIET[:-2], 1, 0))
OVERVIEW = Overview(HEALTHY_STATUS, [], (WORKER,), HISTORY, [])


DOWN = {"id": "n3", "reachable": False, "reason": "r"}
FAILING = attrs.evolve(HISTORY, lately={"pay": (5.0, 4.1, 0.9)})


@pytest.mark.parametrize(
    ("change", "mood", "text", "more"),
    [
        ({}, "well", "^Healthy", "10 tasks/s.*No tasks are pending"),
        ({"history": None}, "well", "^Healthy", "no tasks yet"),
        ({"queues": [MAIL]}, "well", "^Healthy", "10 tasks/s.*oldest.*1\xa0s"),
        ({"history": SPARSE_HISTORY}, "well", "^Healthy", "1 task/min"),
        (
            {"queues": [attrs.evolve(MAIL, settings=QueueSettings(paused=QueuePause("ann", 5.0)))]},
            "later",
            "1 non-urgent problem",
            "10 tasks/s.*paused",
        ),
        ({"failures": [DEAD]}, "later", "1 non-urgent problem", "10 tasks/s"),
        ({"queues": [MAIL], "workers": ()}, "now", "1 urgent problem", "10 tasks/s"),
        ({"queues": [TYPO], "failures": [CHARGES], "history": FAILING}, "now", "2 urgent problems", "10 tasks/s"),
        (
            {"status": {**HEALTHY_STATUS, "may_lose": 0, "nodes": [NODE, NODE, DOWN]}},
            "now",
            "n3 is down",
            "Cannot tolerate",
        ),
        ({"status": {**HEALTHY_STATUS, "cluster": {"leader": None}}}, "now", "no leader", "accepts no tasks"),
    ],
)
def test_summary_describes_the_worst_problem(change: dict[str, Any], mood: str, text: str, more: str) -> None:
    overview = attrs.evolve(OVERVIEW, **change)
    summary = summarize_health(overview, compute_metrics(overview))
    assert summary.severity == mood
    assert re.search(text, summary.headline), summary
    assert re.search(more, summary.details), summary


@pytest.mark.parametrize("urgent_count", [0, 1, 3, 5])
def test_urgent_problems_precede_all_others(urgent_count: int) -> None:
    urgent = [Problem("no_worker", "now", "", f"q{n}", count=1) for n in range(urgent_count)]
    others = [Problem(code, "today", "", "bulk", count=20_000) for code in ("limited", "dead", "paused")]
    expected = urgent + others
    assert arrange_problems(others + urgent, 3) == (expected[:3], expected[3:])


def test_top_problems_include_each_code() -> None:
    alone = [Problem("no_worker", "now", "", f"q{n}") for n in range(500)]
    others = [Problem("paused", "today", "", "mail"), Problem("dead", "today", "", "images")]
    assert select_top_problems([*alone, *others], 5) == [*alone[:3], *others]
    assert select_top_problems(alone[:4], 5) == alone[:4]


def test_metrics_and_backlog_trend() -> None:
    waiting = (70,) * HOUR
    history = attrs.evolve(HISTORY, waiting=waiting, failed=(100,) * HOUR)
    metrics = compute_metrics(attrs.evolve(OVERVIEW, queues=[MAIL], history=history))
    assert (metrics.pending, metrics.oldest_queue, metrics.completed_per_s, metrics.failed_percent) == (
        7,
        "mail",
        10.0,
        50.0,
    )
    assert metrics.trend == "clears in about 33\xa0s"  # The backlog shrank by 63 in 300 s, and 7 remain.
    metrics = compute_metrics(attrs.evolve(OVERVIEW, queues=[MAIL], history=attrs.evolve(HISTORY, waiting=QUIET)))
    assert metrics.trend == "growing"
    stuck = (*(70,) * (HOUR - 20), *(7,) * 20)
    metrics = compute_metrics(attrs.evolve(OVERVIEW, queues=[MAIL], history=attrs.evolve(HISTORY, waiting=stuck)))
    assert metrics.trend == "steady", "it is not emptied any more"


def test_totals_cover_the_time_since_the_start_and_the_current_interval() -> None:
    history = attrs.evolve(HISTORY, submitted=(None, None, 30, 0, None, 10), completed=(None, None, 28, 2, None, 7))
    assert compute_totals(history) == Totals(submitted=40, completed=37, period_s=60)
