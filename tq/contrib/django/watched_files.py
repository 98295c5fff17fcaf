"""Clears Django's caches in a reloading worker when a template or translation changes, as ``runserver`` does.

A restart would interrupt the tasks that write such files. Each child process has its own caches, so it also watches.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final

from django.apps import apps
from django.conf import settings
from django.template.autoreload import reset_loaders
from django.utils.translation import reloader, trans_real

from tq.worker.lifecycle.reload import IS_RELOADING_VARIABLE, POLL_S, file_fingerprint, is_installed

FILES_MAX: Final = 10_000  # Per directory tree, which is scanned twice per second.


class CachedFiles:
    """The state of the project's templates and translations at the latest check."""

    def __init__(self) -> None:
        self._files = _scan()

    def check(self) -> None:
        """Clear the caches of the files that were added, edited or removed."""
        previous, self._files = self._files, _scan()
        suffixes = {Path(path).suffix for path, _fingerprint in previous ^ self._files}
        if ".mo" in suffixes:
            active = trans_real._active  # Django also discards this, and with it the language of every running task.
            reloader.translation_file_changed(None, Path("django.mo"))
            trans_real._active = active
        if suffixes - {".mo"}:
            reset_loaders()

    def watch(self) -> None:
        pause = threading.Event()
        while not pause.wait(POLL_S):
            self.check()


@cache
def watch_if_reloading() -> None:
    """Start this process's watcher, if the process belongs to a reloading worker."""
    if os.environ.get(IS_RELOADING_VARIABLE):
        threading.Thread(target=CachedFiles().watch, name="tq-templates", daemon=True).start()


def list_cached_files() -> Iterator[str]:
    """Yield the paths of the project's own templates and compiled translations."""
    app_paths = [Path(config.path) for config in apps.get_app_configs()]
    template_paths = [Path(path) for engine in settings.TEMPLATES for path in engine.get("DIRS", ())]
    for directory in (*template_paths, *(path / name for path in app_paths for name in ("templates", "jinja2"))):
        # The project's root can be a template directory, but it also contains databases and logs.
        is_root = any(path.is_relative_to(os.path.abspath(directory)) for path in app_paths)
        yield from _list_files(directory, ".html" if is_root or (directory / "manage.py").exists() else "")
    for directory in (*settings.LOCALE_PATHS, *(path / "locale" for path in app_paths)):
        yield from _list_files(directory, ".mo")


def _scan() -> set[tuple[str, object]]:
    return {(path, file_fingerprint(path)) for path in list_cached_files()}


def _list_files(directory: Path, suffix: str) -> Iterator[str]:
    return (path for path in islice(_walk(os.path.abspath(directory)), FILES_MAX) if path.endswith(suffix))


def _walk(top: str) -> Iterator[str]:
    media_root = settings.MEDIA_ROOT and os.path.abspath(settings.MEDIA_ROOT)  # Tasks write files there.
    for directory, subdirectories, names in os.walk(top):
        if directory == media_root or is_installed(os.path.join(directory, "")):
            subdirectories.clear()
        else:
            subdirectories[:] = filter(_is_source, subdirectories)
            yield from (os.path.join(directory, name) for name in names if _is_source(name))


def _is_source(name: str) -> bool:
    """Return False for the files of editors and other tools."""
    return not (name.startswith((".", "#")) or name.endswith("~") or name in ("__pycache__", "node_modules"))
