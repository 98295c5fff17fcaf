"""A Django test of the mounted web UI gets a warning only if it opens the project's real queue."""

import subprocess
import sys

import pytest

from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.integration.cluster.pages import FILE_NAME, blocks
from tests.integration.cluster.processes import ROOT

SETTINGS = """
import os
from tq.web import brief_connections

brief_connections.SILENCE_S = brief_connections.UNREACHABLE_S = 60  # A busy machine must not look like an outage.
SECRET_KEY, ROOT_URLCONF = "test", "urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "tq.contrib.django"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware", "django.contrib.auth.middleware.AuthenticationMiddleware"
]
OPTIONS = {"brokers": f"embedded:{os.getcwd()}/real"}
TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend", "OPTIONS": OPTIONS}}
"""
GUIDES_BLOCK = 'with self.settings(TASKS={"default": backend}), app.embedded(concurrency=0):'


@pytest.mark.parametrize(
    ("block", "opens_real_queue"),
    [
        (GUIDES_BLOCK, False),
        ("for _ in range(2):", True),
        pytest.param('with app.embedded("overridden", concurrency=0):', True, marks=pytest.mark.release),
    ],
)
def test_view_works_and_warns_once_about_the_real_queue(tmp_path, block, opens_real_queue):
    (tmp_path / "settings.py").write_text(SETTINGS)
    for _language, text in blocks(ROOT / "docs/integrations/web-ui.md"):
        (tmp_path / FILE_NAME.match(text)[1]).write_text(text.replace(GUIDES_BLOCK, block))
    command = [sys.executable, "-W", "error::RuntimeWarning", "-m", "django", "test", "test_ui", "--settings=settings"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S, check=False)
    until(lambda: not find_brokers(tmp_path / "real"))
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("override_settings") == (tmp_path / "real").exists() == opens_real_queue
