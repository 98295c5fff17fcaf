"""The findings about unfinished tasks: their metric, and the pace of the search."""

import attrs

from tq import App
from tq.broker.stats.queue_summary import REST_PER_PAGE_MS
from tq.observability.metrics import _queue_metrics
from tq.statemachine.views import task_findings
from tq.testing import memory_broker


def test_large_search_is_reused_and_becomes_a_metric(monkeypatch):
    monkeypatch.setattr(task_findings, "TASKS_PER_PAGE", 1)
    app = App()

    @app.durable_task(name="bill", pause_on=KeyError)
    def bill(account: str) -> None:
        raise KeyError(account)

    def count_paused():
        return [group["count"] for group in broker.client.queues()[0].more["error_pauses"]]

    with memory_broker() as broker:
        broker.run(app)
        first, *_others = [bill.submit(str(account)) for account in range(20)]
        broker.advance(1)
        assert count_paused() == [20]
        first.cancel()
        assert count_paused() == [20]
        broker.advance(2 * 20 * REST_PER_PAGE_MS / 1000)
        assert count_paused() == [19]
        row = {**attrs.asdict(queue := broker.client.queues()[0]), **queue.more, "oldest_ready_age_ms": 0}
    ((sample,),) = [metric.samples for metric in _queue_metrics([row]) if metric.name == "tq_tasks_paused_by_error"]
    assert (sample.labels["error"].partition(":")[0], sample.value) == ("KeyError at test_task_findings.py", 19)
