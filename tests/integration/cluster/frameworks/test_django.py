"""Run the web framework and outbox guides, and check the options of ``manage.py tq_worker``."""

import socket
import sys

import pytest

from tests.integration.cluster.pages import Reader, blocks
from tests.integration.cluster.processes import ROOT, Sandbox

PAGES = ROOT / "docs" / "integrations"
REPEATED_UPLOAD = """
from fastapi.testclient import TestClient
from tq.contrib.outbox import Relay, create_tables
from uploads import api, resize, sessions

create_tables("sqlite:///pictures.db")
with TestClient(api) as client:
    (id,) = {client.post("/uploads/dog.png").json()["task"] for _ in range(2)}
    client.portal.call(sessions.kw["bind"].dispose)
with resize.app as app:
    assert Relay("sqlite:///pictures.db", app).send() == 2
    assert resize.handle(id).status().state == "pending"
"""


@pytest.mark.timeout(300)
def test_examples_work(sandbox: Sandbox) -> None:
    reader = Reader(sandbox)
    for block in blocks(PAGES / "web-frameworks.md") + blocks(PAGES / "outbox.md"):
        reader.read(block)
    reader.read(("python", REPEATED_UPLOAD))
    reader.close()


def test_worker_command_opens_the_metrics_endpoint(sandbox: Sandbox) -> None:
    (sandbox.folder / "settings.py").write_text(
        'INSTALLED_APPS = ["tq.contrib.django"]\nTASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}\n'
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
        'INSTALLED_APPS = ["tq.contrib.django"]\n'
        'TASKS = {"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}\n'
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
