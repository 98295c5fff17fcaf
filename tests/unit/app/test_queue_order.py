"""A worker whose user has not ordered the queues lends one slot to the queues behind a backlog."""

from __future__ import annotations

import pytest
import trio

from tq import App, Priority, current
from tq.testing import memory_broker

BACKLOG_S = 600


class Service:
    """An app with tasks of 30 seconds in ``default``, which take ``BACKLOG_S`` on four slots."""

    def __init__(self, mail_queues=("mail",), mail_s=1):
        self.app = App(runtime="asyncio")
        self.running_mails = self.running_mails_max = 0
        self.mail_starts = []

        @self.app.task(name="thumbnail", runtime="trio")
        async def thumbnail() -> None:
            await trio.sleep(30)

        async def mail() -> None:
            self.mail_starts.append(current().queue)
            self.running_mails += 1
            self.running_mails_max = max(self.running_mails_max, self.running_mails)
            await trio.sleep(mail_s)
            self.running_mails -= 1

        self.thumbnail = thumbnail
        self.mails = [self.app.task(name=queue, queue=queue, runtime="trio")(mail) for queue in mail_queues]

    def run(self, seconds, *, backlog_options=None, queue_settings=None, concurrency=4, **worker_options):
        with memory_broker() as broker:
            broker.use(self.app)
            broker.worker(self.app, concurrency=concurrency, **worker_options)
            if queue_settings:
                broker.client.set_queue("default", **queue_settings)
            self.thumbnail.options(**backlog_options or {}).submit_many([()] * (4 * BACKLOG_S // 30))
            for mail in self.mails:
                mail.submit_many([()] * 5)
            broker.advance(seconds)
        return self.mail_starts


@pytest.mark.parametrize(
    ("circumstances", "mail_count"),
    [
        ({}, 5),
        ({"concurrency": 2}, 5),
        ({"concurrency": 1}, 0),
        ({"queues": ["default", "mail"]}, 0),
        ({"backlog_options": {"priority": Priority.HIGH}}, 0),
        ({"backlog_options": {"deadline": 2 * BACKLOG_S}}, 0),
        ({"backlog_options": {"expires_in": 2 * BACKLOG_S}}, 0),
        ({"queue_settings": {"expires_in": 2 * BACKLOG_S}}, 0),
    ],
    ids=str,
)
def test_later_queue_gets_a_slot_unless_the_order_matters(circumstances, mail_count):
    assert len(Service().run(150, **circumstances)) == mail_count


def test_order_is_strict_for_the_first_minute():
    assert Service().run(59) == []


def test_starved_queues_share_one_slot():
    service = Service(["hooks", "mail"], mail_s=40)
    assert service.run(BACKLOG_S / 2)[:4] == ["hooks", "mail", "hooks", "mail"]
    assert service.running_mails_max == 1
