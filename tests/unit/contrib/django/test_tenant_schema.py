"""A step with a ``timeout`` has its own connection, which gets the schema that django-tenants selected."""

import pytest
from django.db import connection, connections

from tests.unit.contrib.django_site import FILES
from tq import App, step
from tq.testing import inline


def set_tenant(self, tenant, include_public=True):
    self.schema_name = self.tenant = tenant


@pytest.fixture(autouse=True)
def isolate(monkeypatch):
    defaults = {"schema_name": "public", "tenant": "public", "include_public_schema": True, "set_tenant": set_tenant}
    for name, value in defaults.items():
        monkeypatch.setattr(type(connections["default"]), name, value, raising=False)
    yield
    for name in defaults:
        vars(connections["default"]).pop(name, None)
    connections.close_all()
    for file in FILES:
        file.unlink(missing_ok=True)


@pytest.mark.parametrize("schema", ["acme", "public"])
@pytest.mark.parametrize("timeout", [60, None])
def test_step_has_its_tasks_schema(schema, timeout):
    app, read = App(), step(name="read", timeout=timeout)(lambda: connection.schema_name)

    @app.durable_task(name="bill")
    def bill() -> str:
        connection.set_tenant(schema)
        return read()

    with inline(app):
        assert bill.submit().result() == schema
