"""Django on tq. Its own task framework, with one setting and ``manage.py tq_worker``:

    INSTALLED_APPS = [..., "tq.contrib.django"]
    TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend", "OPTIONS": {"brokers": "127.0.0.1:7379"}}}

And for tasks of an ``App``:

    on_commit(send_mail).submit("a@example.org", body="hi")      # in a view, within a transaction

    app = App(worker_middleware=[Connections()])                 # for the worker

Requires Django 5.2 or newer. Before Django 6.0, the task framework is the package ``django-tasks``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tq.contrib.django.commits import OnCommit, on_commit
from tq.contrib.django.connections import Connections
from tq.contrib.django.outbox_relay import relay
from tq.contrib.django.task_options import options

if TYPE_CHECKING:
    from tq.contrib.django.backend import TqBackend

__all__ = ["Connections", "OnCommit", "TqBackend", "on_commit", "options", "relay"]


def __getattr__(name: str) -> Any:
    """The framework is imported for those who use it: not every Django has it."""
    if name != "TqBackend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from tq.contrib.django.backend import TqBackend

    return TqBackend
