"""Keeps Django tests away from real brokers, whose workers would run its tasks on another database."""

import sys
import warnings
from typing import Final
from weakref import WeakSet

from django.conf import settings
from django.db import connections

from tq.app.app import App
from tq.calls.interfaces import AppInterface
from tq.client.operations.outbox import current_outbox
from tq.errors import ConfigError
from tq.util.submission_log import get_submission_logger
lazy from tq.app.embedded.active_runs import RUNS
lazy from tq.app.embedded.run import is_same_queue

REJECTION: Final = (
    "cannot submit a task from a test without a test broker, because a real worker would run it outside the test's "
    "database. Use `with tq.testing.inline(app):` or `tq.testing.memory_broker()`. If the test needs a real broker, "
    "use `with tq.Client() as client, app.use(client):`."
)
WEB_UI_MESSAGE: Final = (
    "tq: a test has opened the project's real queue through the web UI, and can read and change its tasks. Point the "
    "app at a temporary queue, for example with `override_settings(TASKS=...)`, and send the request inside "
    "`with app.embedded(concurrency=0):`."
)

_WARNED: Final[WeakSet[AppInterface]] = WeakSet()


def reject_if_testing(app: AppInterface) -> None:
    """Raise ``ConfigError`` if the submission that follows would leave a Django test."""
    if is_testing() and not app.has_client_override and current_outbox() is None:
        raise ConfigError(REJECTION)


def warn_if_testing_web_ui(app: App) -> None:
    """Warn, once per app, if a Django test has used the mounted web UI with a queue that it has not opened itself."""
    if not is_testing():
        return
    # A process that only submits tasks does not need these modules.

    run = RUNS.get(app)
    # The brokers in the settings take precedence over the directory that a test passes to `embedded`.
    if run is None or (run.options.address is not None and not is_same_queue(app.brokers, run.options.address)):
        _warn_once(app)


def _warn_once(app: AppInterface) -> None:
    if app in _WARNED:
        return
    _WARNED.add(app)
    try:
        warnings.warn(WEB_UI_MESSAGE, RuntimeWarning, stacklevel=3)  # pytest would hide the log of a test that passes.
    except RuntimeWarning:  # The test may need a real broker, so `-W error` must not fail it.
        get_submission_logger("tq.contrib.django").warning(WEB_UI_MESSAGE)


def is_testing() -> bool:
    if "django.test" not in sys.modules:
        return False
    # Django's test runner and pytest-django make both of these changes, for every kind of test.
    if hasattr(sys.modules.get("django.core.mail"), "outbox") and "testserver" in settings.ALLOWED_HOSTS:
        return True
    blocks = (block for connection in connections.all(initialized_only=True) for block in connection.atomic_blocks)
    return any(getattr(block, "_from_testcase", False) for block in blocks)
