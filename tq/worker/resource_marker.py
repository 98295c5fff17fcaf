"""``resource``, the parameter default by which a task requests a resource. ``tq.worker.resources`` creates them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

from tq.errors import NotInHandler


class ResourceMarker:
    """The default of a parameter that the worker fills. Whoever uses it as the resource is told what is wrong."""

    def __init__(self, name: str | None) -> None:
        self.tq_name = name

    def __repr__(self) -> str:
        return "resource()" if self.tq_name is None else f"resource({self.tq_name!r})"

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("__"):
            raise AttributeError(attribute)
        raise NotInHandler(
            f"cannot access .{attribute} on `{self!r}`, which is a placeholder that only a worker replaces. When you "
            "call the function directly, pass the resource as an argument."
        )


def resource(name: str | None = None) -> Any:
    """Mark a task parameter for dependency injection. Use the returned marker as the parameter's default.

    The worker passes the resource that was registered with ``App.resource``, and the parameter is not serialized. When
    you call the function directly, as in a unit test, pass the value yourself.

    Args:
        name: The resource's name. Defaults to the parameter's name.

    Example:
        ```python
        @app.task
        def count_orders(db: Pool = resource("db")) -> int: ...
        ```
    """
    return ResourceMarker(name)


def requested_resources(function: Callable[..., Any]) -> dict[str, str]:
    """Parameter -> resource, of those that ask for one."""
    try:
        parameters = _signature(function).parameters
    except (TypeError, ValueError):  # a callable without one, such as some of C
        return {}
    return {
        name: parameter.default.tq_name or name
        for name, parameter in parameters.items()
        if isinstance(parameter.default, ResourceMarker)
    }


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Since Python 3.14 annotations are code, which would run here and may name what is there for type
    checkers alone. As text they are not run."""
    if sys.version_info >= (3, 14):
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.STRING)
    return inspect.signature(function)
