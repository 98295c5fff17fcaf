"""A library's safety checks apply as soon as it is imported, in a program that never mentions ``tq.contrib``."""

import subprocess
import sys

import pytest

IMPORT_DJANGO = """
import django
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
"""
USE_TQ = """
import sys, threading, tq
from tq.testing import memory_broker
app, ran = tq.App(), []

@app.durable_task(name="plain")
def plain() -> None:
    tq.step(name="first")(lambda: None)()

@app.durable_task(name="careless", retry=tq.Retry(max_attempts=1))
def careless() -> None:
    from django.db import transaction
    with transaction.atomic():
        tq.step(name="write")(lambda: ran.append("write"))()

@app.durable_task(name="localized")
def localized() -> str:
    from django.utils import timezone
    with timezone.override("Asia/Tokyo"):
        return tq.step(name="read", timeout=60)(lambda: timezone.get_current_timezone_name())()

broker = memory_broker().__enter__()
broker.run(app)
plain.submit().result()
assert ("django" in sys.modules) == ("tq.contrib.automatic.django_hooks" in sys.modules)
"""
CHECK = """
from django.db import transaction
from tq.attempt.interrupt import is_committing

handle = careless.submit()
broker.advance(1)
assert "transaction.atomic()" in handle.explain().why and not ran
assert localized.submit().result() == "Asia/Tokyo"
with transaction.atomic():
    transaction.on_commit(lambda: ran.append(is_committing(threading.get_ident())))
assert ran == [True]
assert "tq.contrib.django" not in sys.modules
broker.__exit__(None, None, None)
"""


@pytest.mark.parametrize("program", [IMPORT_DJANGO + USE_TQ, USE_TQ + IMPORT_DJANGO], ids=["first", "after a step"])
def test_django_is_supported_whenever_it_is_imported(program: str) -> None:
    subprocess.run([sys.executable, "-c", program + CHECK], check=True, timeout=120)
