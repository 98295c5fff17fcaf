"""The files of one project for each recipe. They are the guide's examples, with the code that the guide leaves out."""

import re
from collections.abc import Mapping

from tests.integration.cluster.embedded.queues import GUIDE_FILES

PROBED_TASK = """    return __import__("probe").run("old")


@app.cron("@every 1s")
@app.task
def tick() -> None:
    __import__("probe").record("ticks")"""
DURABLE_TASK = """import probe, threading, tq

@tq.step
def charge() -> None:
    probe.record("charged")

@tq.step
def ship(name: str) -> str:
    probe.record("began")
    if (result := "old") != "edited":
        threading.Event().wait()
    return result

@app.durable_task
def thumbnail(name: str) -> str:
    charge()
    return ship(name)"""
DJANGO_SETTINGS = """import os
SECRET_KEY, ALLOWED_HOSTS = "x", ["*"]
INSTALLED_APPS, ROOT_URLCONF, WSGI_APPLICATION = ["tq.contrib.django"], "urls", "wsgi.application"
"""
DJANGO_URLS = """from django.http import HttpResponse
from django.urls import path
from tasks import thumbnail

urlpatterns = [path("thumbnails/<name>", lambda request, name: HttpResponse(thumbnail.submit(name).id))]
"""
DJANGO_HEALTH_URL = 'from task_queue import health\nurlpatterns += [path("health", health)]\n'
DJANGO_WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n"
DJANGO_ASGI = DJANGO_WSGI.replace("wsgi", "asgi")
DJANGO_START_0_11 = "from tq.contrib.django import app\napp.embedded().start()\n"
FLASK_WEB_0_11 = """import os
from flask import Flask
from werkzeug.serving import is_running_from_reloader
from tasks import app, thumbnail

web = Flask(__name__)

@web.post("/thumbnails/<name>")
def create(name: str) -> str:
    return thumbnail.submit(name).id

if not web.debug or is_running_from_reloader():
    app.embedded(os.environ["DATA_DIR"] + "/queue").start()
"""


def _replace(text: str, pattern: str, new: str) -> str:
    changed, count = re.subn(pattern, new, text)
    assert count == 1, f"the guide's example must match {pattern!r} once:\n{text}"
    return changed


def _with_probe(name: str) -> dict[str, str]:
    """Return an example whose task runs the probe and returns "old", and which also has a schedule."""
    return {name: _replace(GUIDE_FILES[name], "    return .*", PROBED_TASK)}


def _from_guide(*names: str) -> dict[str, str]:
    return {name: GUIDE_FILES[name] for name in names}


def with_durable_task(files: Mapping[str, str]) -> dict[str, str]:
    """Return a project whose task stores one step, and then outlasts any drain until its code is edited."""
    return {**files, "tasks.py": _replace(files["tasks.py"], r"@app.task\ndef thumbnail.*\n.*", DURABLE_TASK)}


_TASKS = _with_probe("tasks.py")
_DJANGO = {
    "tasks.py": _replace(_TASKS["tasks.py"], r"app = App\(.*", "from tq.contrib.django import app"),
    "settings.py": DJANGO_SETTINGS + GUIDE_FILES["settings.py"],
    "urls.py": DJANGO_URLS,
}

SCRIPT = _TASKS
BATCH = _from_guide("batch.py")
NOTEBOOK = _with_probe("notebook.py")
DASHBOARD = _TASKS | _from_guide("background.py", "dashboard.py")
FASTAPI = _TASKS | _from_guide("api.py")
FLASK = _TASKS | _from_guide("web.py", "serve.py")
FLASK_MAIN = FLASK | {
    "web.py": FLASK["web.py"] + 'if __name__ == "__main__":\n    web.run(debug=True, port=int(os.environ["PORT"]))\n'
}
DJANGO = _DJANGO | {
    "task_queue.py": GUIDE_FILES["task_queue.py"],
    "urls.py": DJANGO_URLS + DJANGO_HEALTH_URL,
    "wsgi.py": DJANGO_WSGI + GUIDE_FILES["wsgi.py"],
    "asgi.py": DJANGO_ASGI + GUIDE_FILES["asgi.py"],
}
DJANGO_DAPHNE = DJANGO | {"asgi.py": DJANGO["asgi.py"] + "queue.start()\n"}
FLASK_0_11 = _TASKS | {"web.py": FLASK_WEB_0_11}
DJANGO_0_11 = _DJANGO | {"asgi.py": DJANGO_ASGI + DJANGO_START_0_11}
