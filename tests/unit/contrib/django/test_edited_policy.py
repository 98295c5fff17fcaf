"""A repeat that a commit hook sends is a duplicate although a deploy has edited the task's policy."""

import pytest
from django.db import transaction

from tests.unit.app.client_middleware import RequestId
from tests.unit.contrib.django.test_client_middleware import ROUTES, report, site
from tq import App

earlier_app = App()
earlier_report = earlier_app.durable_task(name=report.name, timeout=30)(lambda: None)


@pytest.mark.parametrize("middleware", [[], [RequestId()]], ids=["plain", "volatile header"])
@pytest.mark.parametrize("route", ["on_commit", "submit_on_commit"])
def test_repeat_is_a_duplicate(route, middleware, caplog):
    with site(*middleware, edition=2027) as broker:
        with earlier_app.use(broker.new_client(middleware=middleware)):
            earlier_report.options(idempotency_key="k").submit()
        with transaction.atomic():
            ROUTES[route](idempotency_key="k")
        assert len(broker.client.list().tasks) == 1
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []
