"""Makes a reloading worker use edited templates and translations, which Django caches.

A template only resets the loaders, because a restart would interrupt the tasks that write templates. Each child process
has its own loaders, so it also watches. A translation restarts the worker, because Django cannot clear its catalogs
without discarding the language of every running task.
"""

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
from django.template.library import InvalidTemplateLibrary

from tq.util.warn_once import OnceLogger
from tq.worker.lifecycle.reload import FILE_SOURCES, POLL_S, file_fingerprint, is_installed

FILES_MAX: Final = 10_000  # Per directory tree, which is scanned twice per second.


class TemplateWatch:
    """The state of the project's templates at the latest check."""

    def __init__(self) -> None:
        self._files: set[tuple[str, object]] | None = None
        self._failures = OnceLogger("tq.contrib.django")
        self.check()

    def check(self) -> None:
        """Reset the loaders if a template was added, edited or removed."""
        try:
            previous, self._files = self._files, {(path, file_fingerprint(path)) for path in list_templates()}
            if previous not in (None, self._files):
                reset_loaders()
        # A reset can import the project's template tags. Any other error ends the thread with a traceback.
        except (OSError, ImportError, SyntaxError, InvalidTemplateLibrary) as error:
            self._failures.warn(
                repr(error), "tq: cannot reload templates: %r. Restart the worker to use edited templates.", error
            )

    def run(self) -> None:
        pause = threading.Event()
        while not pause.wait(POLL_S):
            self.check()


@cache
def watch_files() -> None:
    """Start watching in this process, which must belong to a reloading worker."""
    FILE_SOURCES.add(list_translations)
    threading.Thread(target=TemplateWatch().run, name="tq-templates", daemon=True).start()


def list_templates() -> Iterator[str]:
    """Yield the paths of the project's own templates."""
    app_paths = [Path(config.path) for config in apps.get_app_configs()]
    template_paths = [Path(path) for engine in settings.TEMPLATES for path in engine.get("DIRS", ())]
    for directory in (*template_paths, *(path / name for path in app_paths for name in ("templates", "jinja2"))):
        # The project's root can be a template directory, but it also contains databases and logs.
        is_root = any(path.is_relative_to(os.path.abspath(directory)) for path in app_paths)
        yield from _list_files(directory, ".html" if is_root or (directory / "manage.py").exists() else "")


def list_translations() -> Iterator[str]:
    """Yield the paths of the project's own compiled translations."""
    for directory in (*settings.LOCALE_PATHS, *(Path(config.path, "locale") for config in apps.get_app_configs())):
        yield from _list_files(directory, ".mo")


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
