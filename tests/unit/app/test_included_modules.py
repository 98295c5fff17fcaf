"""``App(include=...)``, and the errors for other task queues' ways to lay out a project."""

import importlib
import sys
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from tq import App, InvalidRequest, group
from tq.errors import ConfigError
from tq.testing import inline, memory_broker
from tq.worker.lifecycle.import_errors import load_or_explain

JOBS = """
from tq import App
app = App(include={include!r})
def create_app(): ...
"""
REPORTS = """
from included.jobs import app
runs = []

@app.cron("@hourly")
@app.task(queue="reports")
def report() -> None:
    runs.append(1)
"""
Project = Callable[..., Any]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    """A function that writes the package ``included`` and returns its app."""

    def write(include: str = "included.reports", reports: str = REPORTS) -> Any:
        (tmp_path / "included").mkdir()
        for name, text in {"__init__": "", "jobs": JOBS.format(include=[include]), "reports": reports}.items():
            (tmp_path / "included" / f"{name}.py").write_text(text)
        monkeypatch.chdir(tmp_path)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("included.jobs").app

    yield write
    for name in [name for name in sys.modules if name.partition(".")[0] == "included"]:
        del sys.modules[name]


def test_creating_the_app_imports_nothing(project: Project) -> None:
    assert not project().tasks


def test_worker_loads_the_included_tasks(project: Project) -> None:
    project()
    assert load_or_explain("included.jobs").handlers.types == ["included.reports.report"]


def test_worker_may_be_given_an_included_module(project: Project) -> None:
    project()
    assert load_or_explain("included.reports").app.queues == ["reports"]


def test_test_brokers_run_the_included_schedules(project: Project) -> None:
    with inline(project()) as broker:
        broker.advance(3_700)
    assert sys.modules["included.reports"].runs == [1]


def start_test_worker(app: App) -> None:
    with memory_broker() as broker:
        broker.run(app)


@pytest.mark.parametrize("name", ["included.reprots", "missing.reports", "included.reports.py"])
@pytest.mark.parametrize("start", [start_test_worker, lambda _app: load_or_explain("included.jobs")])
def test_wrong_name_fails_at_startup(project: Project, name: str, start: Callable[[App], object]) -> None:
    with pytest.raises(ConfigError, match=f"{name!r}.*include"):
        start(project(name))


@pytest.mark.parametrize(
    ("code", "error"), [("import absent_library", ModuleNotFoundError), ("None.missing", AttributeError)]
)
def test_error_of_an_included_module_is_reported(project: Project, code: str, error: type[Exception]) -> None:
    app = project(reports=code)
    with pytest.raises(error):
        start_test_worker(app)
    with pytest.raises(ConfigError, match=rf'last\):\n  File ".*reports.py(?s:.*){error.__name__}'):
        load_or_explain("included.jobs")


SECOND_APP = "from tq import App\nother = App()\n"


@pytest.mark.parametrize("decorator", ["@other.task", "@other.durable_task", '@other.cron("@hourly")\n@other.task'])
@pytest.mark.parametrize("start", [start_test_worker, lambda _app: load_or_explain("included.jobs")])
def test_module_of_another_app_fails_at_startup(
    project: Project, decorator: str, start: Callable[[App], object]
) -> None:
    with pytest.raises(ConfigError, match=r"'included.reports'.*another app"):
        start(project(reports=f"{SECOND_APP}{decorator}\ndef lost() -> None: ..."))


@pytest.mark.parametrize("code", [SECOND_APP, f"{REPORTS}{SECOND_APP}@other.task\ndef foreign() -> None: ..."])
def test_included_module_may_also_have_a_second_app(project: Project, code: str) -> None:
    app = project(reports=code)
    app.task(name="own")(lambda: None)
    start_test_worker(app)


@pytest.mark.parametrize("include", ["shop.tasks", None, [""], [".tasks"], ["shop/tasks.py"], [sys]])
def test_invalid_include_is_rejected(include: Any) -> None:
    with pytest.raises(InvalidRequest, match="include"):
        App(include=include)


@pytest.mark.parametrize("name", ["create_app", "create_app()", "create_app('production')"])
def test_factory_gets_advice(project: Project, name: str) -> None:
    project()
    with pytest.raises(ConfigError, match=r"factories.*`included.jobs:app`"):
        load_or_explain(f"included.jobs:{name}")


def test_autodiscovery_gets_advice() -> None:
    with pytest.raises(AttributeError, match="include="):
        App().autodiscover_tasks()  # type: ignore[attr-defined]


def test_advice_does_not_hide_the_attributes_of_a_later_base_class() -> None:
    class Settings:
        def __getattr__(self, name: str) -> str:
            return {"region": "eu"}.get(name) or object.__getattribute__(self, name)

    class ConfiguredApp(App, Settings): ...

    assert ConfiguredApp().region == "eu"


def test_pipe_gets_advice_unless_the_other_operand_accepts_it() -> None:
    class Pipeline:
        def __ror__(self, first: object) -> object:
            return first

    task: Any = App().task(name="double")(lambda number: 2 * number)
    operands: list[Any] = [task, task.options(priority=1), task.task(1), group([task.task(1)])]
    for left in operands:
        assert left | Pipeline() is left
        for right in operands:
            with pytest.raises(TypeError, match=r"\.then\("):
                left | right


TYPED = """
from datetime import date
from included.jobs import app

@app.task(name="today")
def today() -> date: ...
"""


def read_foreign_result(app, method="handle"):
    """Run a task on another app, as a separate worker would, and read its result through ``app``."""
    other = App()
    today = other.task(name="today")(lambda: "2030-01-31")
    with inline(other) as broker, app.use(broker.client):
        return getattr(app, method)(today.submit().id).result()


@pytest.mark.parametrize("method", ["handle", "workflow"])
def test_result_has_the_type_that_an_included_module_declares(project, method):
    assert read_foreign_result(project(reports=TYPED), method) == date(2030, 1, 31)


@pytest.mark.parametrize("code", ["import library_of_the_workers", "raise SystemExit('no GPU')"])
def test_result_is_readable_without_the_workers_libraries(project, caplog, code):
    app = project(reports=code)
    assert [read_foreign_result(app) for _ in range(2)] == ["2030-01-31"] * 2
    assert [record.args[0] for record in caplog.records if record.name == "tq.app"] == ["included.reports"]


def test_schedule_of_a_file_with_two_names_gets_a_warning(project, tmp_path, caplog):
    app = project()
    (tmp_path / "included/alias.py").symlink_to("reports.py")
    importlib.import_module("included.alias")
    assert len(app.crons) == len(app.cron_plans()) == 2
    assert [record.args[1:] for record in caplog.records] == [("included.alias", "included.reports")]
