"""The shop's settings. PostgreSQL reads PGHOST, PGUSER and PGPASSWORD from the environment, and tq reads TQ_BROKERS."""

import os
import sys
from pathlib import Path

SECRET_KEY = "only-for-this-example"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
TIME_ZONE = "Europe/Berlin"
ROOT_URLCONF = "store.views"
WSGI_APPLICATION = "wsgi.application"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
MEDIA_ROOT = Path(__file__).parent / "media"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
LOGIN_REDIRECT_URL = "/tq/"

INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
INSTALLED_APPS += ["tq.contrib.django", "store"]

MAILERS = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ.get("PGDATABASE", "shop"),
        "CONN_MAX_AGE": 60,
        "CONN_HEALTH_CHECKS": True,  # Otherwise, a database restart fails one task in each worker slot.
    }
}
TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend", "OPTIONS": {"unreachable_timeout": 3, "timeout": 5}}}
TQ_OUTBOX = "default"  # Tasks commit together with the orders, even while no broker is running.

if sys.argv[1:2] == ["test"] or os.environ.get("PYTEST_VERSION"):
    TQ_OUTBOX = None  # Tests have no relay, so they submit directly to their in-memory broker.
