"""A step with a ``timeout`` has its own connection, which lacks the schema that django-tenants selected."""

from __future__ import annotations

from contextlib import contextmanager

import pytest
from django.db import connection, connections

from tests.unit.contrib.django_site import FILES
from tq import App, step
from tq.app.django import tenants
from tq.testing import inline
from tq.util.warn_once import OnceLogger


@pytest.fixture(autouse=True)
def isolate(monkeypatch):
    monkeypatch.setattr(tenants, "_LEFT_SCHEMAS", OnceLogger())
    monkeypatch.setattr(type(connections["default"]), "schema_name", "public", raising=False)
    yield
    vars(connections["default"]).pop("schema_name", None)
    connections.close_all()
    for file in FILES:
        file.unlink(missing_ok=True)


@contextmanager
def schema_context(name):
    previous, connection.schema_name = connection.schema_name, name
    yield
    connection.schema_name = previous


@pytest.mark.parametrize(
    ("task_schema", "timeout", "query_schemas", "warnings"),
    [
        ("acme", 60, [None], 1),
        ("acme", None, [None], 0),
        ("public", 60, [None], 0),
        ("acme", 60, [], 0),
        ("acme", 60, ["acme"], 0),
        ("acme", 60, [None, "acme"], 0),
        ("acme", 60, ["other"], 0),
    ],
)
def test_step_that_leaves_its_tasks_schema_is_reported_once(task_schema, timeout, query_schemas, warnings, caplog):
    app = App()

    @step(name="store", timeout=timeout)
    def store() -> None:
        for schema in query_schemas:
            with schema_context(schema or connection.schema_name):
                connection.cursor().execute("SELECT 1")

    @app.durable_task(name="bill")
    def bill() -> None:
        with schema_context(task_schema):
            store()
            store()

    with inline(app):
        bill.submit().result()
    assert len([record for record in caplog.records if "'acme'" in record.getMessage()]) == warnings
