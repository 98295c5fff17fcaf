"""Run the web framework and outbox guides, using Django's task framework or its backport, whichever is installed."""

from __future__ import annotations

import socket
import sys

import django
import pytest

from tests.integration.cluster.pages import Reader, blocks
from tests.integration.cluster.processes import ROOT, Sandbox

PAGES = ROOT / "docs" / "integrations"
HAS_TASKS = django.VERSION >= (6,)


class DjangoReader(Reader):
    """A page runner that appends settings blocks to the existing settings file."""

    def save(self, name: str, text: str) -> None:
        if not HAS_TASKS:
            text = text.replace("from django.tasks", "from django_tasks")
        if name == "shop/settings.py":
            before = (self.sandbox.folder / name).read_text()
            text = before + text + ("" if HAS_TASKS else 'INSTALLED_APPS += ["django_tasks"]\n')
        super().save(name, text)


RESULT = """
from django.tasks import default_task_backend as backend
from mail.tasks import greet
result = greet.enqueue("Ada", greeting="Ciao")
backend.app.client.wait(result.id, timeout=60)
result.refresh()
print(result.status, result.return_value, result.attempts, result.worker_ids)
"""


@pytest.mark.timeout(300)
def test_examples_work(sandbox: Sandbox) -> None:
    """The page assumes that a broker is running."""
    broker = sandbox.broker()
    broker.start_ready()
    reader = DjangoReader(sandbox)
    reader.ports["7379"] = broker.address.rpartition(":")[2]
    reader.environ["TQ_BROKERS"] = broker.address
    for block in blocks(PAGES / "web-frameworks.md") + blocks(PAGES / "outbox.md"):
        reader.read(block)
    source = RESULT if HAS_TASKS else RESULT.replace("django.tasks", "django_tasks")
    worker = reader.background["worker"].log.read_text().partition(" worker=")[2].split()[0]
    manage = [sys.executable, "manage.py"]
    reader.run([*manage, "shell", "-v", "0", "-c", source], [f"SUCCESSFUL Ciao Ada 1 ['{worker}']"])
    reader.run([*manage, "check"], ["System check identified no issues (0 silenced)."])
    reader.close()


def test_worker_command_opens_the_metrics_endpoint(sandbox: Sandbox) -> None:
    (sandbox.folder / "settings.py").write_text(
        f'INSTALLED_APPS = ["tq.contrib.django"{"" if HAS_TASKS else ", " + repr("django_tasks")}]\n'
        'TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}\n'
    )
    with socket.socket() as unreachable, socket.create_server(("127.0.0.1", 0)) as taken:
        unreachable.bind(("127.0.0.1", 0))
        brokers, metrics = (f"127.0.0.1:{each.getsockname()[1]}" for each in (unreachable, taken))
        argv = [sys.executable, "-m", "django", "tq_worker", "--settings", "settings", "--brokers", brokers]
        process = sandbox.process("worker", [*argv, "--metrics", metrics], [sandbox.folder, ROOT])
        process.start()
        assert process.wait(60) != 0
    assert f"cannot serve --metrics on {metrics}" in process.log.read_text()


def test_worker_command_reports_invalid_settings_and_options(sandbox: Sandbox) -> None:
    (sandbox.folder / "settings.py").write_text(
        f'INSTALLED_APPS = ["tq.contrib.django"{"" if HAS_TASKS else ", " + repr("django_tasks")}]\n'
        f'TASKS = {{"default": {{"BACKEND": "{"django.tasks" if HAS_TASKS else "django_tasks"}.backends.dummy.DummyBackend"}}}}\n'
    )
    for number, (arguments, message) in enumerate(
        [
            ([], "TASKS['default'] is not a tq backend"),
            (["--backend", "mail"], "'mail'. Set `--backend` to one of: default"),
            (["--drain", "-1"], "'-1' is not an integer from 0"),
            (["--concurrency", "0"], "'0' is not an integer from 1 to 1,000"),
        ]
    ):
        argv = [sys.executable, "-m", "django", "tq_worker", "--settings", "settings", *arguments]
        process = sandbox.process(f"worker-{number}", argv, [sandbox.folder, ROOT])
        process.start()
        assert process.wait(60) != 0
        assert message in process.log.read_text()
