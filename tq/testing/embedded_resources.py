"""Passes the objects of ``App.embedded(resources=...)`` to a simulated worker, which starts before they exist."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from tq.errors import ConfigError
from tq.worker.handlers import Handler
from tq.worker.lazy_resources import inject


def select_arguments(handler: Handler, resources: Mapping[str, Any]) -> dict[str, Any]:
    """Return the handler's resources by parameter name. Raises ``ConfigError``."""
    if missing := set(handler.resources.values()) - resources.keys():
        raise ConfigError(
            f"task {handler.type!r} requests the unknown resource {min(missing)!r}. Register a factory before the "
            "test's worker starts, or enter `app.embedded(resources=...)` during the test."
        )
    return {parameter: resources[name] for parameter, name in handler.resources.items()}


def inject_at_each_call(handler: Handler, resources: Mapping[str, Any]) -> Handler:
    """Return a handler that receives the current contents of ``resources``."""

    def call(*args: Any) -> Any:
        return inject(handler.function, select_arguments(handler, resources), is_async=handler.is_async)(*args)

    async def acall(*args: Any) -> Any:
        return await call(*args)

    return attrs.evolve(handler, function=acall if handler.is_async else call, resources={})
