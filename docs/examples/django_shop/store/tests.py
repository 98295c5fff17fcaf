"""The shop's tests, which need PostgreSQL but no broker."""

from django.core import mail
from django.test import TestCase, override_settings

from store.models import Order
from store.tasks import delete_expired_orders
from tq.contrib.django import app
from tq.testing import memory_broker


@override_settings(STORAGES={"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}})
class ShopTest(TestCase):
    def setUp(self):
        self.broker = self.enterContext(memory_broker())
        self.broker.run(app)
        self.order = self.post("/orders", email="ada@example.org")["order"]

    def post(self, path, **data):
        with self.captureOnCommitCallbacks(execute=True):
            return self.client.post(path, data).json()

    def test_repeated_payment_callback_sends_one_receipt(self):
        self.post(f"/orders/{self.order}/payment")
        self.post(f"/orders/{self.order}/payment")
        self.broker.advance(60)
        assert [message.to for message in mail.outbox] == [["ada@example.org"]]
        assert Order.objects.get().status == "shipped"

    def test_unpaid_order_expires_and_is_deleted(self):
        self.broker.advance(3 * 86_400 + 60)
        assert Order.objects.get().status == "expired"
        delete_expired_orders.call()
        assert not Order.objects.exists()

    def test_export_reports_its_progress(self):
        path = f"/exports/{self.post('/exports')['id']}"
        self.broker.advance(60)
        assert self.client.get(path).json() == {"state": "completed", "percent": 100}
        assert b"ada@example.org" in self.client.get(f"{path}/file").getvalue()
