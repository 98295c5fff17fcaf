"""The log lines and the metric of a schedule whose run does not finish."""

from uuid import UUID

import structlog

from tests.unit.broker.rig import BrokerRig, cron_task, task_id
from tq.broker.stats.prometheus import render_metrics
from tq.observability.metrics import Encoder
from tq.protocol import messages as m


def scrape(broker):
    def collect():
        yield (yield from render_metrics(Encoder(), broker.statistics, broker.status, broker.leadership))

    return list(collect())[-1].decode()


def test_blocking_run_is_logged_once_and_has_a_metric():
    with structlog.testing.capture_logs() as logs:
        rig = BrokerRig()
        peer = rig.connect()
        plan = {"expression": "@every 1s", "task": cron_task()}
        peer.call(m.SetCron, operation=task_id(1), name="sync", change="set", arguments={"plan": plan})
        for _ in range(50):
            rig.advance_ms(100)
    (schedule,) = peer.call(m.Crons).crons
    assert schedule["skipped"] > 1
    assert [line["run"] for line in logs if line.get("name") == "sync"] == [str(UUID(bytes=schedule["last_id"]))]
    assert 'tq_schedule_blocked_seconds{queue="default",schedule="sync",state="pending"}' in scrape(rig.broker)
