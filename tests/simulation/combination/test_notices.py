"""Each way in which the broker ends a Celery task, crossed with what happens before its notice is handled."""

import pytest

from tests.support.explanations import list_queue_problems
from tq import Retry
from tq.model.hooks import read_watched_id
from tq.model.notices import NOTICE_HEADER, NOTICE_QUEUE, notice_type
from tq.testing import memory_broker

KEEP_S = 60


def submit(client, **options):
    return client.submit("add", b"", queue="celery", headers={NOTICE_HEADER: "1"}, **options).id


def cancel(client):
    client.cancel(id := submit(client))
    return id


def cancel_in_bulk(client):
    id = submit(client, delay=600)
    client.cancel_where(queue="celery")
    return id


ENDINGS = {
    "cancel": cancel,
    "bulk cancel": cancel_in_bulk,
    "expiry": lambda client: submit(client, expires_in=1),
    "deadline": lambda client: submit(client, deadline=1, retry=Retry(max_attempts=1)),
}
DELETIONS = {
    "none": lambda broker, id: None,
    "purge": lambda broker, id: broker.client.purge(id),
    "bulk purge": lambda broker, id: broker.client.purge_where(queue="celery"),
    "retention": lambda broker, id: broker.advance(2 * KEEP_S),
}


@pytest.mark.parametrize("deletion", DELETIONS)
@pytest.mark.parametrize("ending", ENDINGS)
def test_notice_is_delivered_and_changes_nothing_else(ending, deletion):
    with memory_broker() as broker:
        client = broker.client
        client.set_queue("celery", finished_keep=KEEP_S, dead_keep=KEEP_S)
        id = ENDINGS[ending](client)
        broker.advance(5)
        DELETIONS[deletion](broker, id)
        broker.advance(5)
        assert [task.id for task in client.list(queue="celery").tasks] == ([id] if deletion == "none" else [])
        assert list_queue_problems(client.queues(name=NOTICE_QUEUE)[0], []) == []
        with client.register_worker(["add", notice_type("celery")], ["celery", NOTICE_QUEUE]) as session:
            assert [(list(one.queues), list(one.types)) for one in client.workers()] == [(["celery"], ["add"])]
            assert [read_watched_id(grant.payload) for grant in session.claim(5)] == [id]
