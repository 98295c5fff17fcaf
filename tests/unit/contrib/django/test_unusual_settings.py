"""Steps and the relay work with Django settings that few projects use."""

from contextlib import suppress

import psycopg
import pytest
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.utils import ConnectionHandler
from django.test import override_settings
from django.utils import translation

from tests.unit.contrib import django_site  # noqa: F401  # Importing it configures Django.
from tq import App, step
from tq.contrib.django import outbox_relay
from tq.testing import inline


@pytest.mark.parametrize("zone", [None, "", "Not/Installed"])
def test_step_with_a_timeout_needs_no_time_zone(zone):
    app = App()

    @step(name="read_language", timeout=60)
    def read_language() -> str:
        return translation.get_language()

    @app.durable_task(name="greet")
    def greet() -> str:
        with translation.override("de"):
            return read_language()

    with override_settings(TIME_ZONE=zone, USE_TZ=False), inline(app):
        assert greet.submit().result() == "de"


@pytest.mark.parametrize(
    ("pool", "is_used"),
    [
        (True, False),
        ({"max_size": 4}, False),
        ({"conninfo": "user=shop"}, True),
        ({"connection_class": psycopg.Connection}, True),
    ],
)
def test_relay_uses_only_a_pool_that_may_have_the_credentials(monkeypatch, pool, is_used):
    options = {}

    def connect(wrapper):
        options.update(wrapper.settings_dict["OPTIONS"])
        raise ConnectionError

    databases = {"default": {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"pool": pool}}}
    monkeypatch.setattr(outbox_relay, "connections", ConnectionHandler(databases))
    monkeypatch.setattr(DatabaseWrapper, "connect", connect)
    database = outbox_relay.DjangoDatabase("default")
    with suppress(ConnectionError):
        database.run("SELECT 1")
    database.close()
    assert bool(options["pool"]) == is_used
    assert ("connect_timeout" in options) != is_used
