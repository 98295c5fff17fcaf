"""Lists the templates and translations that a reloading worker watches, because Django caches them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from django.apps import apps
from django.conf import settings

from tq.worker.lifecycle.reload import is_installed

FILES_MAX: Final = 10_000  # Per directory tree, which is scanned twice per second.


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
