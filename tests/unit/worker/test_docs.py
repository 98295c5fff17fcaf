"""Load the example modules in the pages about workers, and run their tasks."""

import re
import sqlite3
import sys
import types
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import sqlalchemy.dialects.sqlite
import sqlalchemy.orm  # noqa: F401 - it must be imported before `folder` replaces `sys.modules`

from tests.support.example_warnings import check_records
from tests.unit.worker.jobs import create_context
from tq import Retry
from tq.model.enums import COMPLETE
from tq.testing import inline, memory_broker
from tq.worker.executors.invoke import invoke
from tq.worker.handlers import LoadedApp, load
from tq.worker.middleware import validate_middleware
from tq.worker.resources import create_resources, plan_resources

DOCS = Path(__file__).parents[3] / "docs"
PAGES = "".join(
    (DOCS / name).read_text(encoding="utf-8")
    for name in ("guides/workers.md", "reference/workers.md", "durable/task-output.md")
)
MODULES = dict(re.findall(r"^```python\n# (\w+)\.py\n(.*?)^```$", PAGES, re.MULTILINE | re.DOTALL))


@pytest.fixture(autouse=True)
def no_warnings(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    check_records(caplog.get_records("call"))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "modules", dict(sys.modules))
    return tmp_path


def loaded(folder: Path, name: str) -> LoadedApp:
    (folder / f"{name}.py").write_text(MODULES[name])
    app = load(name)
    validate_middleware(app.middleware, app.handlers)
    plan_resources(app.handlers, app.resources)
    return app


@pytest.mark.parametrize("name", MODULES)
def test_each_module_can_be_loaded_by_a_worker(name: str, folder: Path) -> None:
    assert loaded(folder, name).handlers.types


def test_all_example_modules_are_found() -> None:
    assert set(MODULES) == {"reports", "imports", "shop", "traced", "raw", "sessions", "checkouts", "stories"}


def test_basic_tasks_return_their_results(folder: Path) -> None:
    loaded(folder, "reports")
    reports = sys.modules["reports"]
    with inline(reports.app):
        assert reports.sum_squares.submit(4).result() == 14
        assert reports.pause.submit(60).result() is None


def test_raw_handler_returns_bytes(folder: Path) -> None:
    handler = loaded(folder, "raw").handlers.get("upper")
    assert handler is not None
    assert invoke(handler, b"in", create_context()) == (COMPLETE, [handler.content_type, b"IN"])


def test_import_resumes_from_its_checkpoint(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded(folder, "imports")
    module = sys.modules["imports"]
    written: list[str] = []

    def write(_label: str, row: str) -> None:
        written.append(row)
        if len(written) == 1_001:
            raise ConnectionError

    monkeypatch.setattr(module, "print", write, raising=False)
    rows = [str(number) for number in range(1_002)]
    with inline(module.app):
        module.import_rows.submit(rows).result()
    assert written == rows[:1_001] + rows[1_000:]


def test_failed_attempt_leaves_nothing_in_the_scoped_session(folder: Path) -> None:
    loaded(folder, "sessions")
    module = sys.modules["sessions"]
    with closing(sqlite3.connect("shop.db")) as db, inline(module.app):
        db.execute("create table orders (number)")
        module.add_order.options(retry=Retry(max_attempts=2)).submit("invalid")
        module.add_order.submit("7")
        assert db.execute("select * from orders").fetchall() == [("7",)]
    module.Session.get_bind().dispose()


def test_database_is_injected_and_closed(folder: Path) -> None:
    app = loaded(folder, "shop")
    shop = sys.modules["shop"]
    with closing(sqlite3.connect("shop.db")) as db:
        db.execute("create table orders (id)")
    with inline(shop.app):
        assert shop.count_orders.submit().result() == 0
    with ExitStack() as stack:
        values = create_resources(["db"], app.resources, stack)
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        values["db"].execute("select 1")


def test_middleware_times_and_snoozes_tasks(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    loaded(folder, "traced")
    module = sys.modules["traced"]
    now = types.SimpleNamespace(tm_hour=12)
    monkeypatch.setattr(module, "time", types.SimpleNamespace(localtime=lambda: now, monotonic=lambda: 0.0))
    with memory_broker() as broker:
        broker.run(module.app)
        assert module.report.submit().result() == "done"
        assert f"{module.report.name} 0.0" in capsys.readouterr().out.splitlines()  # the broker may log there too
        handle = module.report.options(headers={"when": "night"}).submit()
        broker.run_until_idle()
        now.tm_hour = 23
        broker.advance(590)
        assert handle.status().state == "scheduled"
        broker.advance(20)
        assert handle.status().state == "completed"
