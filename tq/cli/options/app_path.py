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
    # The file must be below the current directory, and every directory in between must be a package.
    packages = list(absolute.relative_to(current_dir).parts[:-1]) if absolute.is_relative_to(current_dir) else None
    if packages is None or not all(
        os.path.exists(current_dir.joinpath(*packages[: depth + 1], "__init__.py")) for depth in range(len(packages))
    ):
        raise typer.BadParameter(
            f"{file} cannot be imported from the current directory. Run `cd {file.parent}` and pass {file.stem}, or "
            "pass the module's import name"
        )
    return ".".join([*packages, file.stem]) + colon + app
