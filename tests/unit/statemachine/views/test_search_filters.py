"""Finding tasks by a key, by the text of their error, and by the end of their ID."""

import pytest

from tq import App, Debounce, Fatal, InvalidRequest
from tq.testing import memory_broker

pytestmark = pytest.mark.roles(app="admin", reason="retries by filter, and reads the audit log")
app = App()


@app.task(name="fetch")
def fetch(status: str) -> None:
    raise Fatal(f"HTTP {status}")


@pytest.fixture
def broker():
    with memory_broker() as broker:
        broker.use(app)
        yield broker


def find(broker, **filters):
    return [task.id for task in broker.client.list(**filters).tasks]


@pytest.mark.parametrize("option", ["unique", "order_key", "idempotency_key"])
def test_key_matches_only_as_a_whole_key(broker, option):
    id = fetch.options(**{option: "inv-82"}).submit("1").id
    fetch.options(**{option: "inv-823"}, tags=["inv-82"]).submit("inv-82")
    assert find(broker, key="inv-82") == [id]


def test_debounced_task_is_found_by_its_stored_key(broker):
    id = broker.client.submit("fetch", unique=Debounce("inv-82", 60)).id
    assert find(broker, key="inv-82") == [id]


def test_schedules_that_share_a_task_have_their_own_runs(broker):
    for name in ("east", "west"):
        broker.client.set_cron(name, "@yearly", "fetch")
        broker.client.run_cron(name)
    assert find(broker, key="east") == [broker.client.get_cron("east").last_id]


def test_end_of_an_id_matches(broker):
    first, _second = fetch.submit("1"), fetch.submit("2")
    assert find(broker, id_suffix=first.id[-15:].upper()) == [first.id]


def test_bulk_retry_selects_by_message_and_keeps_no_search_text(broker):
    worker = broker.run(app)
    unavailable, missing = fetch.submit("503"), fetch.submit("404")
    broker.advance(1)
    worker.stop()
    assert find(broker, message="http 503") == [unavailable.id]
    broker.client.retry_where(state="dead", message="HTTP 503")
    assert (unavailable.status().state, missing.status().state) == ("pending", "dead")
    assert [job.filter["message"] for job in broker.client.jobs()] == ["(redacted)"]
    assert [change.facts["message"] for change in broker.client.audit(what="tasks.retry")] == ["(redacted)"]


@pytest.mark.parametrize("name", ["key", "message", "id_suffix"])
def test_empty_text_does_not_match_every_task(broker, name):
    with pytest.raises(InvalidRequest):
        broker.client.cancel_where(**{name: ""})
