"""Settings and declarations that would have no effect fail the system check, and stop a worker."""

import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.dispatch import Signal
from django.tasks import task_backends
from django.tasks.exceptions import InvalidTask
from django.test import override_settings

from tests.unit.contrib.django_site import TASKS
from tq import Retry
from tq.contrib.django import app_registry
from tq.errors import ConfigError

HEADER = """
from django.tasks import task as django_task, task_backends
from tq import Retry
from tq.contrib.django import options
app, task = task_backends["checked"].app, django_task(backend="checked")
"""
RETRIED = "@task\n@options(retry=Retry())\ndef retried(): ...\n"
CRON = '@app.cron("@daily", tz="UTC")'
Site = Callable[..., Any]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """A function that writes an app's ``tasks`` module, and returns the settings for it and its backend."""

    def write(code: str = "", entry: dict[str, Any] | None = None, **settings: Any) -> Any:
        (tmp_path / "checked").mkdir()
        (tmp_path / "checked" / "tasks.py").write_text(HEADER + code)
        monkeypatch.syspath_prepend(tmp_path)
        backend = {"BACKEND": "tq.contrib.django.TqBackend", **(entry or {})}
        apps = ["tq.contrib.django", "checked"]
        return override_settings(TASKS=TASKS | {"checked": backend}, INSTALLED_APPS=apps, **settings)

    monkeypatch.setenv("TQ_DJANGO_WORKER", "")
    yield write
    app_registry._APPS.pop("checked").close()
    for name in ("checked", "checked.tasks"):
        sys.modules.pop(name, None)


def start_worker() -> None:
    import_module("checked.tasks").app.adjust_worker_settings(SimpleNamespace(name="worker"))


def assert_reports(id: str | None) -> None:
    for action, error in ((lambda: call_command("check"), SystemCheckError), (start_worker, ConfigError)):
        if id is None:
            action()
        else:
            with pytest.raises(error, match=id):
                action()


@pytest.mark.parametrize(
    ("decorators", "entry", "id"),
    [
        ("@task", {"RUNTIME": "trio"}, "tq.E003"),
        ("@task", {"brokers": "127.0.0.1:1"}, "tq.E003"),
        ("@task", {"ENQUEUE_ON_COMMIT": False}, "tq.E003"),
        ("@task", {"options": {"timeout": 5}}, "tq.E003"),
        ("@task", {"TIMEOUT": 1, "OPTIONS": {"timeout": 5}}, None),
        ("@task", {"FOR_A_SUBCLASS": 1}, None),
        ("@task\n@options(retry_on=OSError)", {}, "tq.E004"),
        ("@options(retry_on=OSError)\n@task", {}, "tq.E004"),
        (f"{RETRIED}@task\n@options(retry_on=OSError)", {}, "tq.E004"),
        ("@task", {"OPTIONS": {"task": {"retry_on": OSError}}}, "tq.E004"),
        (f"{RETRIED}@task", {"OPTIONS": {"task": {"retry_on": OSError}}}, None),
        ("@task\n@options(retry_on=OSError, retry=Retry())", {}, None),
        ("@task\n@options(retry_on=OSError)", {"OPTIONS": {"task": {"retry": Retry()}}}, None),
        ("@task\n@options(retry_on=OSError)", {"OPTIONS": {"task_defaults": {"retry": Retry()}}}, None),
        (f"@options(timeout=5)\n{CRON}\n@task", {}, "tq.E005"),
        (f"@options(timeout=5)\n{CRON}\n@task\n@options(timeout=9)", {}, "tq.E005"),
        (f"{CRON}\n@options(timeout=5)\n@task", {}, None),
        (f"{CRON}\n@task\n@options(timeout=5)", {}, None),
    ],
)
def test_declaration_without_effect_is_an_error(site: Site, decorators: str, entry: Any, id: str | None) -> None:
    with site(f"{decorators}\ndef tidy(): ...", entry):
        assert_reports(id)


def test_worker_starts_if_the_check_is_silenced(site: Site) -> None:
    with site("@task\n@options(retry_on=OSError)\ndef tidy(): ...", SILENCED_SYSTEM_CHECKS=["tq.E004"]):
        assert_reports(None)


def test_other_commands_do_not_import_the_tasks(site: Site) -> None:
    with site("raise LookupError('no such table')"):
        call_command("migrate", plan=True, skip_checks=False)
        with pytest.raises(LookupError):
            call_command("check")


@pytest.mark.parametrize(("module", "id"), [("shop.receivers", "tq.E006"), ("django_tasks.signals", None)])
def test_receiver_of_the_other_frameworks_signal_is_an_error(
    site: Site, monkeypatch: pytest.MonkeyPatch, module: str, id: str | None
) -> None:
    def receive(**_: Any) -> None: ...

    receive.__module__ = module
    signals = ModuleType("django_tasks.signals")
    vars(signals).update(task_enqueued=Signal(), task_started=Signal(), task_finished=Signal())
    signals.task_finished.connect(receive)
    monkeypatch.setitem(sys.modules, signals.__name__, signals)
    with site():
        assert_reports(id)


def test_task_of_another_framework_is_rejected() -> None:
    with pytest.raises(InvalidTask, match=r"shop\.send.*django\.tasks\.task"):
        task_backends["default"].enqueue(SimpleNamespace(module_path="shop.send"), (), {})
