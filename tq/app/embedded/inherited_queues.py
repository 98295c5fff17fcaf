"""Passes an app's embedded queue to the processes that import the app again, as those of ``multiprocessing`` can.

``TQ_BROKERS`` would not do, because it also redirects other apps, and overrides the directory of a later block.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq.app.import_paths import find_variables

VARIABLE_PREFIX: Final = "TQ_EMBEDDED_"


@contextmanager
def share_queue(app: object, address: str) -> Iterator[None]:
    """Make ``address`` the app's default in the processes that start during the block."""
    names = _list_environment_names(app)
    os.environ.update(dict.fromkeys(names, address))
    try:
        yield
    finally:
        for name in names:
            os.environ.pop(name, None)


def find_inherited_queue(app: object) -> str | None:
    """Return the address that a parent process has shared for this app, unless ``TQ_BROKERS`` overrides it."""
    if os.environ.get("TQ_BROKERS") or not any(name.startswith(VARIABLE_PREFIX) for name in os.environ):
        return None
    return next(filter(None, map(os.environ.get, _list_environment_names(app))), None)


def _list_environment_names(app: object) -> list[str]:
    """Return one name for each module that holds the app, because another process may import only some of them."""
    # The file identifies the module, because a script has another module name in each process.
    locations = [
        os.fsencode(f"{os.path.realpath(file)}:{name}")
        for module, name in find_variables(app)
        if (file := getattr(sys.modules.get(module), "__file__", None))
    ]
    return [VARIABLE_PREFIX + hashlib.sha256(location).hexdigest()[:16].upper() for location in locations]
