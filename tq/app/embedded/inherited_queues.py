"""Passes an app's embedded queue to the children of ``multiprocessing``, which may import the app again.

``TQ_BROKERS`` would not do, because it also redirects other apps, and the environment belongs to the host.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq.app.import_paths import find_variables
from tq.runtime.process_config import get_inherited_config

KEY_PREFIX: Final = "tq.embedded:"


@contextmanager
def share_queue(app: object, address: str) -> Iterator[None]:
    """Make ``address`` the app's default in the child processes that are created during the block."""
    config, keys = get_inherited_config(), _list_keys(app)
    config.update(dict.fromkeys(keys, address))
    try:
        yield
    finally:
        for key in keys:
            config.pop(key, None)


def find_inherited_queue(app: object) -> str | None:
    """Return the address that a parent process has shared for this app, unless ``TQ_BROKERS`` overrides it."""
    if os.environ.get("TQ_BROKERS") or "multiprocessing" not in sys.modules:
        return None
    config = get_inherited_config()
    if not any(str(key).startswith(KEY_PREFIX) for key in list(config)):
        return None
    return next(filter(None, map(config.get, _list_keys(app))), None)


def _list_keys(app: object) -> list[str]:
    """Return one key for each module that holds the app, because a child may import only some of them."""
    # The file identifies the module, because a script has another module name in each process.
    return [
        f"{KEY_PREFIX}{os.path.realpath(file)}:{name}"
        for module, name in find_variables(app)
        if (file := getattr(sys.modules.get(module), "__file__", None))
    ]
