"""``resource``, the parameter default by which a task requests a resource. ``tq.worker.resources`` creates them."""

import annotationlib
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from tq.errors import NotInHandler


class ResourceMarker:
    """The default of a parameter that the worker injects.

    Using it as the resource raises an error that explains why.
    """

    def __init__(self, name: str | None) -> None:
        # The resource's name, or None for the parameter's name. The prefix avoids a clash with the resource's
        # attributes.
        self.tq_name = name

    def __repr__(self) -> str:
        return "resource()" if self.tq_name is None else f"resource({self.tq_name!r})"

    def __getattr__(self, attribute: str) -> Any:
        """Raise an explanation when code uses this placeholder as if it were the injected resource."""
        # Tools such as `copy` and `inspect` probe for special attributes, and expect the usual error.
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
    """Return the resources that a function requests, as a mapping from parameter name to resource name."""
    try:
        parameters = _signature(function).parameters
    except TypeError, ValueError:  # Some built-in callables have no signature.
        return {}
    return {
        name: parameter.default.tq_name or name
        for name, parameter in parameters.items()
        if isinstance(parameter.default, ResourceMarker)
    }


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the function's signature without evaluating its annotations, which may name missing imports."""
    return inspect.signature(function, annotation_format=annotationlib.Format.STRING)


class LazyFactory:
    """A factory that was registered with ``lazy=True``. Its resource is created inside ``with around()``."""

    def __init__(
        self, factory: Callable[..., Any], around: Callable[[], AbstractContextManager[None]] = nullcontext
    ) -> None:
        self.__wrapped__ = factory
        self.around = around

    def __call__(self) -> Any:
        return self.__wrapped__()
