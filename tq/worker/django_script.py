"""Lets commands that take a module load a Django project from its ``manage.py``.

Only that script can find the project's settings, so it is run with a command that does nothing else.
"""

from __future__ import annotations

import importlib
import inspect
import os
import runpy
import sys
from types import ModuleType
from typing import Final

from tq.errors import ConfigError

SCRIPT: Final = "manage.py"
BACKENDS_MODULE: Final = "tq.contrib.django.worker"
"""The module that has the app of each ``TASKS`` backend under the backend's alias."""
ADVICE: Final = "For a Django project, pass `manage.py` instead of a module, as in `tq worker manage.py`."


def is_script(module: ModuleType) -> bool:
    """Return whether a module is the ``manage.py`` of a Django project."""
    has_name = os.path.basename(getattr(module, "__file__", None) or "") == SCRIPT
    return has_name and "execute_from_command_line" in inspect.getsource(module)


def load_backends(script: ModuleType, alias: str) -> ModuleType:
    """Set up Django, check that ``alias`` is a tq backend, and import ``BACKENDS_MODULE``. Raises ``ConfigError``."""
    path = inspect.getfile(script)
    argv, sys.argv = sys.argv, [path, "tq_worker", "--backend", alias, "--load-only"]
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as stop:
        if stop.code:
            raise ConfigError(
                f"cannot load the Django project, because `{SCRIPT} tq_worker` exited with {stop.code!r}. Check the "
                'TASKS setting, and that INSTALLED_APPS includes "tq.contrib.django".'
            ) from None
    finally:
        sys.argv = argv
    return importlib.import_module(BACKENDS_MODULE)


def is_missing_setup(error: BaseException) -> bool:
    """Return whether Django raised this error in a process that has not set up a project."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return type(error).__module__ == "django.core.exceptions" and not getattr(registry, "app_configs", None)
