"""``--reload``: which files are watched, and waiting for a change when the code cannot be loaded."""

import os
import sys
import threading
import time
import traceback
import types
from pathlib import Path

import pytest
import structlog.testing
import trio

import tq.worker.handlers
from tq.errors import ConfigError, ResourceFailed, Unsupported
from tq.worker.lifecycle.reload import (
    ChangeDetector,
    FileWatcher,
    run_or_wait_for_change,
    traceback_files,
    user_module_files,
)

RESTART = -1
NOW_MS = 4_000_000_000_000  # Later than any file's modification time.


def module(name: str, file: object) -> types.ModuleType:
    created = types.ModuleType(name)
    created.__file__ = file  # type: ignore[assignment]
    return created


def write(path: Path, text: str, mtime_ns: int) -> None:
    path.write_text(text)
    os.utime(path, ns=(mtime_ns, mtime_ns))


def test_only_user_modules_are_watched() -> None:
    user_module = module("mine", "/home/me/app/mine.py")
    others = [
        module("of_debian", "/usr/lib/python3/dist-packages/yaml.py"),
        os,
        threading,
        trio,
        pytest,
        tq.worker.handlers,
        sys,
        module("builtin", None),
    ]
    assert user_module_files([user_module, *others]) == {"/home/me/app/mine.py"}
    assert __file__ in user_module_files(), "of all that is imported"


def test_change_in_mtime_size_or_existence_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "a.py"
    for text, mtime_ns in (("x = 1", 2), ("x = 10", 1)):
        write(path, "x = 1", 1)
        detector = ChangeDetector(NOW_MS, lambda: {str(path)})
        assert detector.poll() is None
        write(path, text, mtime_ns)
        assert detector.poll() == str(path)
    detector = ChangeDetector(NOW_MS, lambda: {str(path)})
    path.unlink()
    assert detector.poll() == str(path)


@pytest.mark.parametrize(
    ("before", "after", "is_change"),
    [("old", "old", False), ("old", "new", True), (None, "new", True), ("old", None, True)],
)
def test_generated_file_changes_only_with_its_content(tmp_path, monkeypatch, before, after, is_change) -> None:
    monkeypatch.setattr("tq.worker.lifecycle.reload.FILE_SOURCES", {lambda: map(str, tmp_path.iterdir())})
    path = tmp_path / "django.mo"
    loading_since_ms = time.time_ns() // 1_000_000 - 10
    if before:
        write(path, before, (loading_since_ms + 1) * 1_000_000)
    watcher = FileWatcher(loading_since_ms, lambda path: None)
    assert watcher.poll() is None
    if after:
        write(path, after, 1)
    else:
        path.unlink()
    assert watcher.poll() == (str(path) if is_change else None)


def test_modules_imported_later_are_watched(tmp_path: Path) -> None:
    path = tmp_path / "a.py"
    files: set[str] = set()
    detector = ChangeDetector(NOW_MS, lambda: files)
    write(path, "x = 1", 1)
    files.add(str(path))
    assert detector.poll() is None
    write(path, "x = 2", 2)
    files.clear()  # A file stays watched after its module is gone.
    assert detector.poll() == str(path)


def test_file_saved_during_loading_counts_as_changed(tmp_path: Path) -> None:
    path = tmp_path / "a.py"
    write(path, "x = 1", 5_000_000)
    assert ChangeDetector(5, lambda: {str(path)}).poll() is None
    detector = ChangeDetector(4, lambda: {str(path)})
    assert [detector.poll(), detector.poll()] == [str(path)] * 2
    assert ChangeDetector(4, lambda: {str(path)}, now_ms=lambda: 4).poll() is None, "written in the future"


def test_watcher_reports_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.worker.lifecycle.reload.POLL_S", 0.001)
    path = tmp_path / "a.py"
    write(path, "x = 1", 1)
    monkeypatch.setitem(sys.modules, "a_module_of_mine", module("a_module_of_mine", str(path)))
    changed = []
    watcher = FileWatcher(NOW_MS, changed.append)
    watcher.start()
    write(path, "x = 2", 2)
    watcher.join(20)
    assert changed == [str(path)]


def test_watcher_can_be_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    watcher = FileWatcher(NOW_MS, lambda path: None)
    watcher.stop()
    watcher.start()
    watcher.join(20)
    assert not watcher.is_alive()


def failure(text: str, path: Path) -> Exception:
    path.write_text(text)
    try:
        exec(compile(text, str(path), "exec"), {})
    except Exception as error:  # noqa: BLE001  # like the worker
        return error
    raise AssertionError("it can be loaded")


def test_traceback_files_include_causes_and_syntax_errors(tmp_path: Path) -> None:
    assert str(tmp_path / "a.py") in traceback_files(failure("x = (", tmp_path / "a.py"))
    inner = failure("1 / 0", tmp_path / "b.py")
    outer = ConfigError("it cannot be loaded")
    outer.__cause__ = inner
    assert traceback_files(outer) & {str(tmp_path / "b.py")}
    assert not {path for path in traceback_files(outer) if "site-packages" in path}


FIXES = {"the file itself": "a.py", "another one beside it": "b.py", "one that is written now": "new.py"}


@pytest.mark.parametrize("name", FIXES.values(), ids=FIXES)
def test_load_error_is_logged_and_a_change_awaited(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "b.py", "", 1)
    waits = []

    def wait(seconds: float) -> None:
        waits.append(seconds)
        if len(waits) == 3:
            write(tmp_path / name, "x = 1", 2)
        assert len(waits) < 10, "it did not see the change"

    def run() -> int:
        raise failure("x = (", tmp_path / "a.py")

    with structlog.testing.capture_logs() as logs:
        assert run_or_wait_for_change(run, NOW_MS, wait, RESTART) == RESTART
    assert len(waits) == 3
    assert [entry["event"] for entry in logs] == [
        "worker failed to start, waiting for a code change",
        "worker restarting",
    ]
    assert isinstance(logs[0]["exc_info"], SyntaxError)
    files = [frame.filename for frame in traceback.extract_tb(logs[0]["exc_info"].__traceback__)]
    assert not any(file.endswith("tq/worker/lifecycle/reload.py") for file in files), "our own frames are left out"


def test_broker_rejection_is_raised() -> None:
    def refused() -> int:
        raise Unsupported("speaks another version")

    def no_wait(seconds: float) -> None:
        raise AssertionError("it waits")

    with pytest.raises(Unsupported):
        run_or_wait_for_change(refused, NOW_MS, no_wait, RESTART)
    assert run_or_wait_for_change(lambda: 0, NOW_MS, no_wait, RESTART) == 0


@pytest.mark.parametrize("error", [ConfigError("no handlers"), ResourceFailed("no database")])
def test_fixable_startup_errors_wait_for_a_change(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    def run() -> int:
        raise error

    with structlog.testing.capture_logs() as logs:
        assert run_or_wait_for_change(run, NOW_MS, lambda _seconds: write(tmp_path / "a.py", "", 1), RESTART) == RESTART
    assert (logs[0].get("error") == str(error)) == isinstance(error, ConfigError)
