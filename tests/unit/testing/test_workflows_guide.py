"""Run the scheduled fan-out of docs/guides/workflows.md through outages, in virtual time."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from tq.testing import memory_broker

PAGE = Path(__file__).parents[3] / "docs" / "guides" / "workflows.md"
HOUR = 3_600

pytestmark = pytest.mark.roles(app="operator", reason="retries tasks and triggers a schedule")


@pytest.mark.parametrize("case", ["short outage", "long outage", "manual run", "operator's retry", "one bad row"])
def test_scheduled_fan_out_sends_each_row_once(tmp_path, monkeypatch, case):
    monkeypatch.chdir(tmp_path)
    (source,) = (block for block in PAGE.read_text(encoding="utf-8").split("```python\n") if "# invoices.py" in block)
    invoices, sent, failing = {"__name__": "invoices"}, [], {1, 2, 3}
    exec(source.partition("```")[0], invoices)

    def deliver(id, idempotency_key):
        if id in failing:
            raise ConnectionError
        sent.append(id)

    invoices["deliver"], query = deliver, invoices["query"]
    query("CREATE TABLE invoices (id INTEGER PRIMARY KEY, sent BOOLEAN DEFAULT FALSE)")
    query("INSERT INTO invoices (id) VALUES (1), (2)")
    with memory_broker(start=datetime(2026, 1, 1, 2, 59, tzinfo=UTC)) as broker:
        broker.run(invoices["app"])
        broker.advance((14 if case == "long outage" else 2) * HOUR + 90)
        query("INSERT INTO invoices (id) VALUES (3)")
        if case == "manual run":
            broker.client.run_cron("invoices.send_invoices")
            broker.run_until_idle()
        failing.intersection_update({1} if case == "one bad row" else ())
        if case == "operator's retry":
            assert broker.client.retry_where(state="dead").done
        broker.advance(HOUR)
        assert broker.client.get_cron("invoices.send_invoices").skipped == 0
    assert sorted(sent) == sorted({1, 2, 3} - failing)
