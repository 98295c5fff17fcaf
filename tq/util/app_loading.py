"""The parts of loading an app that clients and apps share with the worker, which they must not import."""

from contextvars import ContextVar
from typing import Final

LOADING_MODULE: Final[ContextVar[str | None]] = ContextVar("tq_loading_module", default=None)
CHILD_LOADING_MODULE: Final[ContextVar[str | None]] = ContextVar("tq_child_loading_module", default=None)
"""Like ``LOADING_MODULE``, but only in the child processes that run tasks with ``executor="process"``."""
IS_RELOADING_VARIABLE: Final = "TQ_WORKER_IS_RELOADING"
"""The environment variable that is set in a reloading worker and in its child processes."""
IS_DEV_VARIABLE: Final = "TQ_WORKER_IS_DEV"
"""The environment variable that is set in the worker that ``tq dev`` starts."""
EMBEDDED_UNDER_DEV: Final = (
    "`tq dev` starts its own broker, so it would not run the tasks in {address}. Start the application itself, or run "
    "`tq worker MODULE --reload`."
)


def is_module_missing(name: str, error: ModuleNotFoundError) -> bool:
    """Return whether importing ``name`` failed because it does not exist, and not because of one of its imports."""
    return error.name is not None and f"{name}.".startswith(f"{error.name}.")
