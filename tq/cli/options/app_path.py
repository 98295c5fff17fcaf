"""Resolves the ``MODULE[:APP]`` argument, which may also be a file name from shell completion."""

from __future__ import annotations

import os
from pathlib import Path

import typer


def resolve_app_path(text: str) -> str:
    """Return the import path for ``text``, such as ``tasks:app`` for ``tasks.py:app``.

    Raises ``BadParameter`` if the file does not exist or cannot be imported from the current directory.
    """
    module, colon, app = text.partition(":")
    if not module.strip():
        raise typer.BadParameter(
            "the module name is empty. Pass the import name of the module that defines your tasks, such as mail.tasks"
        )
    try:
        current_dir = Path.cwd()
    except FileNotFoundError:
        raise typer.BadParameter("the current directory no longer exists. Change to another directory") from None
    if not module.endswith(".py") and "/" not in module:
        return text
    file = Path(module)  # This may also be a package directory.
    if not os.path.isdir(file) and not module.endswith(".py"):
        file = Path(f"{module}.py")
    if not os.path.exists(file):
        raise typer.BadParameter(f"the file {file} does not exist")
    absolute = file.absolute().resolve()
    root = absolute.parent
    while root not in (current_dir, root.parent) and os.path.exists(root / "__init__.py"):
        root = root.parent
    name = ".".join([*absolute.parent.relative_to(root).parts, file.stem])
    if root not in (current_dir, current_dir / "src"):
        shown = root if file.is_absolute() else os.path.relpath(root)
        raise typer.BadParameter(
            f"{file} cannot be imported from the current directory. Run `cd {shown}` and pass {name}, or "
            "pass the module's import name"
        )
    return name + colon + app
