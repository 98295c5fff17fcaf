"""The handler registry, and loading it from a module."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tq import limits
from tq.calls.resource_marker import resource
from tq.errors import ConfigError
from tq.worker.context import Context
from tq.worker.handlers import Handlers, load


def plain(payload: bytes, ctx: Context) -> bytes:
    return payload


async def coroutine(payload: bytes, ctx: Context) -> bytes:
    return payload


def test_default_executor_depends_on_the_function() -> None:
    handlers = Handlers()
    handlers.register("plain", plain)
    handlers.register("async", coroutine)
    handlers.register("process", plain, executor="process", content_type="text/plain")
    by_type = {handler.type: (handler.executor, handler.content_type) for handler in handlers}
    octets = "application/octet-stream"
    assert by_type == {"plain": ("thread", octets), "async": ("async", octets), "process": ("process", "text/plain")}
    assert handlers.types == ["async", "plain", "process"]
    assert len(handlers) == 3
    assert handlers.get("other") is None


def test_callable_object_can_be_sync_or_async() -> None:
    class Async:
        async def __call__(self, payload: bytes, ctx: Context) -> bytes:
            return payload

    class Plain:
        def __call__(self, payload: bytes, ctx: Context) -> bytes:
            return payload

    handlers = Handlers()
    handlers.register("async", Async())
    handlers.register("plain", Plain())
    assert [handler.executor for handler in handlers] == ["async", "thread"]


def test_decorator_returns_the_function_unchanged() -> None:
    handlers = Handlers()
    assert handlers.handler("t")(plain) is plain
    handler = handlers.get("t")
    assert handler is not None
    assert handler.function is plain


@pytest.mark.parametrize(
    ("arguments", "match"),
    [
        (("", plain, None), "1 to 128 characters"),
        (("x" * (limits.NAME_CHARS_MAX + 1), plain, None), "1 to 128 characters"),
        (("taken", plain, None), "'taken' is already registered"),
        (("t", "not callable", None), "got 'not callable'"),
        (("t", plain, "fibre"), '''executor='fibre'.*"thread", "process", "async" or "asyncio"'''),
        (("t", coroutine, "thread"), '`async def`.*Use "async" or "asyncio"'),
        (("t", plain, "async"), '`def`.*Use "thread" or "process"'),
    ],
)
def test_invalid_registration_is_rejected(arguments: tuple[Any, Any, Any], match: str) -> None:
    handlers = Handlers()
    handlers.register("taken", plain)
    type_, function, executor = arguments
    with pytest.raises(ConfigError, match=match):
        handlers.register(type_, function, executor=executor)


TABLE = (
    "from tq.worker.handlers import Handlers\n{name} = Handlers()\n{name}.register('t', lambda payload, ctx: payload)\n"
)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "modules", dict(sys.modules))
    return tmp_path


@pytest.mark.parametrize(("name", "target"), [("HANDLERS", ""), ("app", ""), ("mine", ":mine")])
def test_module_in_the_current_directory_is_loaded(folder: Path, name: str, target: str) -> None:
    (folder / f"found_{name}.py").write_text(TABLE.format(name=name))
    assert load(f"found_{name}{target}").handlers.types == ["t"]


@pytest.mark.parametrize(
    ("text", "target", "match"),
    [
        (None, "nowhere_at_all", "find module 'nowhere_at_all'"),
        (None, "nowhere_at_all.deep", "find module 'nowhere_at_all.deep'"),
        ("", "empty_module", "'app' or 'HANDLERS'"),
        ("app = 3", "wrong_kind", "'app' or 'HANDLERS'"),
        (TABLE.format(name="HANDLERS"), "no_such_name:other", "named 'other'"),
        ("from tq.worker.handlers import Handlers\napp = Handlers()", "no_handlers", "no_handlers.app has no tasks"),
        (TABLE.format(name="mine"), "other_name", "`other_name:mine`"),
        ("import tq\nshop = tq.App()", "other_app", "`other_app:shop`"),
        (None, "shop/tasks.py", "'shop/tasks.py'.*'shop.tasks'"),
        (None, "./tasks.py:app", ": 'tasks'"),
        (None, ".tasks", ": 'tasks'"),
    ],
)
def test_target_without_handlers_is_explained(folder: Path, text: str | None, target: str, match: str) -> None:
    if text is not None:
        (folder / f"{target.partition(':')[0]}.py").write_text(text)
    with pytest.raises(ConfigError, match=match):
        load(target)


APP = """
from tq.worker.handlers import Handlers
class App:
    handlers = Handlers()
    worker_middleware = ["layer"]
    resources = {{"db": dict}}
    brokers = None
App.handlers.register("of-app", lambda payload, ctx: None)
{name} = App()
HANDLERS = Handlers()
HANDLERS.register("of-table", lambda payload, ctx: None)
"""


@pytest.mark.parametrize(
    ("name", "target", "types"), [("app", "", "of-app"), ("other", ":other", "of-app"), ("other", "", "of-table")]
)
def test_app_is_loaded_with_middleware_and_resources(folder: Path, name: str, target: str, types: str) -> None:
    (folder / f"app_{name}_{len(target)}.py").write_text(APP.format(name=name))
    loaded = load(f"app_{name}_{len(target)}{target}")
    assert loaded.handlers.types == [types]
    if types == "of-app":
        assert (loaded.middleware, loaded.resources) == (["layer"], {"db": dict})
        assert loaded.app is not None
    else:
        assert loaded.app is None


def test_registry_has_its_own_middleware_and_resources(folder: Path) -> None:
    (folder / "table_with_all.py").write_text(
        "from tq.worker.handlers import Handlers\n"
        "HANDLERS = Handlers(middleware=['layer'], resources={'db': dict})\n"
        "HANDLERS.register('t', lambda payload, ctx: None)\n"
    )
    loaded = load("table_with_all")
    assert (loaded.middleware, loaded.resources) == (["layer"], {"db": dict})


def test_duplicate_resource_is_rejected() -> None:
    handlers = Handlers()
    assert handlers.resource("db")(plain) is plain
    assert handlers.resources == {"db": plain}
    with pytest.raises(ConfigError, match="'db' is already registered"):
        handlers.resource("db")


def test_handler_stores_its_resources_and_give_up_on() -> None:
    def handler(payload: bytes, ctx: Context, pool: Any = resource("db")) -> None: ...

    def is_permanent(error: BaseException) -> bool:
        return True

    handlers = Handlers()
    handlers.handler("t", give_up_on=is_permanent)(handler)
    handlers.register("u", handler, resources={})
    first, second = handlers
    assert (first.resources, first.give_up_on) == ({"pool": "db"}, is_permanent)
    assert (second.resources, second.give_up_on) == ({}, None)


def test_async_handlers_run_on_trio_or_asyncio() -> None:
    handlers = Handlers()
    handlers.register("trio", coroutine)
    handlers.register("asyncio", coroutine, executor="asyncio")
    handlers.register("plain", plain)
    assert [(handler.executor, handler.is_async) for handler in handlers] == [
        ("async", True),
        ("asyncio", True),
        ("thread", False),
    ]


def test_missing_import_is_not_reported_as_a_missing_module(folder: Path) -> None:
    (folder / "needs_other.py").write_text("import not_installed_anywhere")
    with pytest.raises(ModuleNotFoundError, match="not_installed_anywhere"):
        load("needs_other")


def test_shadowed_module_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "tq.py").write_text(TABLE.format(name="HANDLERS"))
    with pytest.raises(ConfigError, match=r"tq\.py .*Rename"):
        load("tq")


def test_local_file_does_not_shadow_a_needed_package(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(TABLE.format(name="HANDLERS"))
    (tmp_path / "anyio.py").write_text("RULES = {}\n")
    program = "from tq.worker.handlers import load; load('mine'); import anyio.to_thread"
    subprocess.run([sys.executable, "-P", "-c", program], cwd=tmp_path, check=True, timeout=60)


def test_bytecode_cache_is_not_taken_for_a_shadowing_module(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(TABLE.format(name="HANDLERS"))
    for directory in (tmp_path, tmp_path / "libraries"):
        (directory / "__pycache__").mkdir(parents=True)
    program = "import sys; from tq.worker.handlers import load; sys.path.append('libraries'); load('mine')"
    command = [sys.executable, "-P", "-c", f"{program}; assert 'anyio' not in sys.modules"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=60)


def test_loaded_app_has_imported_what_its_tasks_need() -> None:
    """An interrupt must not arrive during an import. Embedded workers create their ``LoadedApp`` directly."""
    script = """
import sys, tq
from tq.worker.handlers import LoadedApp
app = tq.App()
LoadedApp(app.handlers)
assert {"tq.durable.operations.submits", "tq.durable.operations.undo"} <= sys.modules.keys()
app.durable_task(name="durable")(lambda: None)
LoadedApp(app.handlers)
assert "tq.durable.replay.supervisor" in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True)
