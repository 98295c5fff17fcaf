"""The outbox relay of a Django project, which uses the project's database settings."""

from __future__ import annotations

from contextlib import AbstractContextManager
from threading import Event
from typing import Any

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction

from tq.client.blocking import Client
from tq.contrib.django.outbox import alias_here
from tq.contrib.outbox.relay import Relay
from tq.contrib.outbox.tables import QUICK, Database, wait_for_notify


class DjangoDatabase(Database):
    """For a ``Relay``: any database of the project, by the connection of this thread."""

    errors = (Error,)

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._listening: Any = None  # connection

    def run(self, sql: str, *values: Any) -> list[Any]:
        with connections[self._alias].cursor() as cursor:
            cursor.execute(sql.replace("?", "%s") if values else sql, values or None)
            return list(cursor.fetchall()) if cursor.description else []

    def transaction(self) -> AbstractContextManager[None]:
        found: AbstractContextManager[None] = transaction.atomic(using=self._alias)
        return found

    def wait(self, seconds: float, woken: Event) -> None:
        raw = connections[self._alias].connection
        if not hasattr(raw, "notifies") or connections[self._alias].in_atomic_block:
            super().wait(seconds, woken)
            return
        if self._listening is not raw:
            for statement in (*QUICK, "LISTEN tq_outbox"):
                self.run(statement)
            self._listening = raw
        wait_for_notify(raw, seconds, woken)

    def close(self) -> None:
        if not connections[self._alias].in_atomic_block:  # as in a test
            connections[self._alias].close()


def client_of(backend: str) -> Any:
    """Of a backend in ``TASKS``, if it is one of tq; else one for ``TQ_BROKERS``."""
    if backend in getattr(settings, "TASKS", {}):
        from tq.contrib.django.framework import framework

        app = getattr(framework.task_backends[backend], "app", None)
        if app is not None:
            return app
    return Client(None)


def relay(backend: str = "default") -> Relay:
    """``relay().start()`` sends what waits in the outbox of this project in a thread, as ``manage.py tq_outbox`` does:
    for a process that is there anyway, at the end of its ``wsgi.py`` for example.

    backend: whose brokers get it, of ``TASKS``.
    """
    return Relay(DjangoDatabase(alias_here() or DEFAULT_DB_ALIAS), client_of(backend))
