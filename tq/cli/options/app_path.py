"""MODULE[:APP] as people type it: also the name of the file, as the shell completes it."""

from __future__ import annotations

import os
from pathlib import Path

import typer


def resolve_app_path(typed: str) -> str:
    """As an import has it: ``tasks.py:app`` is ``tasks:app``. Raises BadParameter: a file that no import here finds."""
    module, colon, app = typed.partition(":")
    if not module.strip():
        raise typer.BadParameter(
            "the module name is empty. Pass the import name of the module that defines your tasks, such as mail.tasks"
        )
    try:
        folder = Path.cwd()
    except FileNotFoundError:
        raise typer.BadParameter("the current directory no longer exists. Change to another directory") from None
    if not module.endswith(".py") and "/" not in module:
        return typed
    file = Path(module)  # or a package
    if not os.path.isdir(file) and not module.endswith(".py"):
        file = Path(f"{module}.py")
    if not os.path.exists(file):
        raise typer.BadParameter(f"the file {file} does not exist")
    absolute = file.absolute().resolve()
    packages = list(absolute.relative_to(folder).parts[:-1]) if absolute.is_relative_to(folder) else None
    if packages is None or not all(
        os.path.exists(folder.joinpath(*packages[: depth + 1], "__init__.py")) for depth in range(len(packages))
    ):
        raise typer.BadParameter(
            f"{file} cannot be imported from the current directory. Run `cd {file.parent}` and pass {file.stem}, or "
            "pass the module's import name"
        )
    return ".".join([*packages, file.stem]) + colon + app
