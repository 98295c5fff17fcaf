"""Prepares an app that is already imported for an embedded worker and its child processes."""

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any

from tq.app.embedded.interfaces import EmbeddableApp
from tq.app.import_paths import MAIN_MODULES, find_import_path, module_name
from tq.errors import ConfigError
from tq.runtime.frames import current_frames, module_of
from tq.worker.handlers import Handlers, LoadedApp


def load_app(app: EmbeddableApp, resources: Mapping[str, Any]) -> tuple[LoadedApp, str]:
    """Return what the worker runs, and the target that its child processes load. Raises ``ConfigError``."""
    target = app._import_for_embedding()
    factories = app.resources | {name: _provide(value) for name, value in resources.items()}
    loaded = LoadedApp(app.handlers, app.worker_middleware, factories, app)
    _check_resources(app, loaded.handlers, resources)
    return loaded, target or _find_child_target(app, loaded.handlers)


def _provide(value: object) -> Callable[[], Iterator[object]]:
    def factory() -> Iterator[object]:
        yield value  # The worker would enter some context managers if they were returned.

    return factory


def _check_resources(app: EmbeddableApp, handlers: Handlers, resources: Mapping[str, Any]) -> None:
    for name in resources.keys() - app.resources.keys():
        for handler in handlers:
            if name in handler.resources.values() and handler.executor == "process":
                raise ConfigError(
                    f"task {handler.type} runs in a child process, which cannot share the resource {name!r} of this "
                    f"process. Register a factory with `@app.resource({name!r})`."
                )


def _find_child_target(app: EmbeddableApp, all_handlers: Handlers) -> str:
    """Return the app's path and the modules that child processes need, which the app's module may not import."""
    handlers = [handler for handler in all_handlers if handler.executor == "process"]
    if not handlers:
        return ""
    try:
        module, name = find_import_path(app, ("", ""))
    except TypeError:
        raise ConfigError(
            f'task {handlers[0].type} has executor="process", so a child process must import its app. Assign the app '
            "to a variable at the top level of a module."
        ) from None
    functions = [app.definitions[each.type].function for each in handlers if each.type in app.definitions]
    resources = {resource for each in handlers for resource in each.resources.values()}
    functions += [factory for resource, factory in app.resources.items() if resource in resources]
    modules = {getattr(inspect.unwrap(function), "__module__", None) or module for function in functions}
    return ",".join([f"{_to_importable(module)}:{name}", *map(_to_importable, sorted(modules - {module}))])


def _to_importable(module: str) -> str:
    if module not in MAIN_MODULES:
        return module
    main = sys.modules[module]
    if not hasattr(main, "__file__"):
        raise ConfigError(
            'a task with executor="process" needs a child process, which cannot import a notebook or an interactive '
            "session. Move the app and the task to a module."
        )
    _check_main_guard()
    name = module_name(module, main.__spec__.name if main.__spec__ else None, main.__file__)
    if not (name == main.__spec__.name if main.__spec__ else _can_import(name.partition(".")[0])):
        raise ConfigError(
            f'a task with executor="process" needs a child process, which cannot import {main.__file__} as {name!r}. '
            "Move the app and its tasks to a module that this script imports."
        )
    return name


def _can_import(name: str) -> bool:
    """Return whether a child process finds this top-level module. It also searches the working directory."""
    return name in sys.modules or bool(PathFinder.find_spec(name, [os.getcwd()]) or find_spec(name))


def _check_main_guard() -> None:
    """Reject a script that child processes would run again when they import it."""
    for frame in current_frames():
        code = frame.f_code
        if module_of(frame) == "__main__" and code.co_name == "<module>" and "__name__" not in code.co_names:
            raise ConfigError(
                'child processes import this script, because a task has executor="process". Put `app.embedded()` '
                'under `if __name__ == "__main__":`.'
            )
