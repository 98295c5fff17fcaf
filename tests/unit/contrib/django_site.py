"""Configures Django for this process, with two SQLite databases and tq backends whose brokers do not exist."""

import os
import tempfile
from pathlib import Path

import django
from django.conf import settings

FILES = [Path(tempfile.gettempdir()) / f"tq-django-{os.getpid()}-{number}.db" for number in range(2)]
DATABASES = [{"ENGINE": "django.db.backends.sqlite3", "NAME": str(file), "CONN_MAX_AGE": 0} for file in FILES]
BACKEND = {"BACKEND": "tq.contrib.django.TqBackend", "QUEUES": ["default", "mail"]}
TASKS = {
    "default": BACKEND | {"OPTIONS": {"brokers": "127.0.0.1:1"}},
    "on_commit": BACKEND | {"OPTIONS": {"brokers": "127.0.0.1:1", "enqueue_on_commit": True}},
}

if not settings.configured:
    settings.configure(
        DATABASES=dict(zip(("default", "other"), DATABASES, strict=True)),
        USE_TZ=True,
        INSTALLED_APPS=["tq.contrib.django"],
        TASKS=TASKS,
        TQ_OUTBOX=None,  # Most tests create no tables.
    )
    django.setup()
