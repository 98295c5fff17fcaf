"""Resolves the ``MODULE[:APP]`` argument, and relates the brokers that the app specifies to those of the command."""

import os
from pathlib import Path
from typing import Any

import attrs
import typer

from tq.cli.base import CommonOptions, fail, is_on_command_line
from tq.errors import InvalidRequest
lazy from tq.client.base import brokers_default
lazy from tq.protocol.addresses import is_embedded, mask_brokers, parse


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


def default_to_app(context: typer.Context, common: CommonOptions, app: Any) -> CommonOptions:
    """Use the app's embedded queue unless the user has specified an address, and reject other brokers."""
    if common.brokers is None and (brokers := getattr(app, "brokers", None)) and is_embedded(brokers):
        return attrs.evolve(common, brokers=brokers)
    reject_other_cluster(context, app)
    return common


def reject_other_cluster(context: typer.Context, app: Any) -> None:
    """Exit if the app's workers would serve other brokers than the default ones, which this command uses."""
    brokers = getattr(app, "brokers", None)
    used = context.params.get("brokers") or brokers_default()
    if brokers and not is_on_command_line(context, "brokers") and _is_other_cluster(brokers, used):
        fail(
            f"nothing was done, because this command would connect to {mask_brokers(used)}, but the app and "
            f"its workers use {mask_brokers(brokers)}. Pass --brokers to choose the cluster"
        )


def _is_other_cluster(brokers: str, used: str) -> bool:
    try:
        return set(parse(brokers)).isdisjoint(parse(used))
    except InvalidRequest:  # The connection reports the address that is used, and the other one may be a placeholder.
        return False
