"""The crontab examples from Celery's guide fire at the same times when converted to tq schedules."""

import datetime
from typing import Any

import pytest
from celery import Celery
from celery.schedules import crontab

from tq.contrib.celery_transport.beat import to_cron_expression
from tq.model.cron import get_timetable

NOW = datetime.datetime(2026, 2, 27, 22, 50, tzinfo=datetime.UTC)


@pytest.fixture(scope="module")
def app() -> Celery:
    return Celery("crontabs", set_as_current=False)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"minute": 0, "hour": 0},
        {"minute": 0, "hour": "*/3"},
        {"minute": 0, "hour": "0,3,6,9,12,15,18,21"},
        {"minute": "*/15"},
        {"day_of_week": "sunday"},
        {"minute": "*", "hour": "*", "day_of_week": "sun"},
        {"minute": "*/10", "hour": "3,17,22", "day_of_week": "thu,fri"},
        {"minute": 0, "hour": "*/2,*/3"},
        {"minute": 0, "hour": "*/5"},
        {"minute": 0, "hour": "*/3,8-17"},
        {"minute": 0, "hour": 0, "day_of_month": "2"},
        {"minute": 0, "hour": 0, "day_of_month": "2-30/2"},
        {"minute": 0, "hour": 0, "day_of_month": "1-7,15-21"},
        {"minute": 0, "hour": 0, "day_of_month": "11", "month_of_year": "5"},
        {"minute": 0, "hour": 0, "month_of_year": "*/3"},
        {"minute": "*/7", "hour": "*/7", "day_of_month": "*/5"},
        {"minute": 0, "hour": 0, "day_of_week": "0,6"},
        {"minute": 0, "hour": 0, "day_of_week": "fri-mon"},
    ],
    ids=str,
)
def test_converted_crontab_fires_at_the_same_times(app: Celery, fields: dict[str, Any]) -> None:
    schedule = crontab(**fields, app=app, nowfun=lambda: NOW)
    expression = to_cron_expression(schedule)
    assert expression is not None
    ours = get_timetable(expression, "UTC")
    celery_time = moment = NOW
    for _ in range(50):
        last, delta, _now = schedule.remaining_delta(celery_time)
        celery_time = last + delta
        next_ms = ours.next_after(int(moment.timestamp() * 1000))
        assert next_ms is not None
        moment = datetime.datetime.fromtimestamp(next_ms / 1000, datetime.UTC)
        assert moment == celery_time, expression
