"""Reads the environment that a new program inherits."""

import os
import sys


def read_inherited_environment() -> dict[str, str]:
    """Return the process's environment. Unlike ``os.environ``, it includes the changes of ``putenv`` and of C code.

    The public ``os.reload_environ`` would empty ``os.environ`` for a moment, while other threads may be reading it.
    """
    variables = sys.modules["posix"]._create_environ()
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items() if name}
