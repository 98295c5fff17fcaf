"""The hooks through which the core supports other libraries, whose specifics are in ``tq/contrib/automatic/``.

Nothing has to be registered. Each use looks at the libraries that the process has imported by then, so a safety check
applies whatever the application imports, and in whichever order.
"""

import os
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from importlib import import_module
from types import FrameType, ModuleType
from typing import Any, Final, Protocol

_HOOKS_BY_LIBRARY: Final = {
    "django": "tq.contrib.automatic.django_hooks",
    "sqlalchemy": "tq.contrib.automatic.sqlalchemy_hooks",
}
_HOOKS_BY_SCRIPT: Final = {"manage.py": _HOOKS_BY_LIBRARY["django"]}
"""A project's script may import its library only when it runs."""
_MESSAGES: Final = "tq.contrib.automatic.celery_messages"
_MESSAGE_PREFIXES: Final = (b'{"headers": ', b'{"body": "')


class LibraryHooks:
    """What tq does for one library. By default, each hook does nothing."""

    # ---- Steps and threads ----

    def before_step(self, name: str) -> str:
        """Prepare this thread for a step. Return why the step must not be called here, or an empty string."""
        return ""

    def before_step_retry(self) -> None:
        """Prepare this thread for another try of a step."""

    def wrap_for_thread(self, function: Callable[[], Any], *, is_step: bool) -> Callable[[], Any]:
        """Wrap a step or a request, so that it sees this thread's state in another thread."""
        return function

    def explain_blocked_step(self, name: str, frames: Iterable[FrameType]) -> str:
        """Return the cause if a stack or traceback shows why a step's own thread was blocked, or an empty string."""
        return ""

    def end_step_thread(self, result: object) -> None:
        """Release what a step's own thread holds. The step's caller has yet to read ``result``."""

    def end_handler_thread(self) -> None:
        """Release what a handler's thread holds, because that thread is ending."""

    async def capture_submitter(self) -> AbstractContextManager[None]:
        """Return a block in which client middleware sees the state of the coroutine that submits a task."""
        return nullcontext()

    # ---- Interrupts ----

    def is_commit(self, frame: FrameType) -> bool:
        """Return whether a frame is running the hooks of a database commit, or is committing a transaction with hooks.

        A savepoint or a flush does not count, because an interrupt there still rolls the transaction back.
        """
        return False

    def before_commit_interrupt(self, thread_id: int) -> Callable[[], None]:
        """Return a function that logs the submissions that are lost when the thread's commit is interrupted now."""
        return lambda: None

    # ---- Loading an app ----

    def advise_on_loading(self, error: Exception | None) -> str:
        """Return advice for a module whose import raised ``error``, or that has no app, or an empty string."""
        return ""

    def load_project(self, script: ModuleType, name: str) -> ModuleType | None:
        """Return a module that has the app ``name`` of a project, or None if ``script`` is not a project's script."""
        return None


class MessageFormat(Protocol):
    """Reads and edits the payloads that another task library has sent. Payloads are untrusted."""

    RESULT_KEY: str

    def parse_task(self, payload: bytes, id: str) -> Any: ...
    def preview_arguments(self, prefix: bytes) -> str | None: ...
    def explain_misdelivery(self, name: str, payload: bytes) -> str: ...
    def with_state(self, task: Any, stored_result: bytes | None) -> tuple[Any, bytes | None]: ...
    def extract_arguments(self, payload: bytes) -> bytes | None: ...
    def replace_arguments(self, payload: bytes, arguments: bytes) -> bytes: ...
    def build_resubmission(self, payload: bytes, arguments: bytes) -> bytes: ...


def list_hooks() -> list[LibraryHooks]:
    """Return the hooks of the libraries that this process has imported."""
    return [_load(path).HOOKS for library, path in _HOOKS_BY_LIBRARY.items() if library in sys.modules]


def find_script_hooks(module: ModuleType) -> LibraryHooks:
    """Return the hooks of the library whose projects have a script with this module's file name."""
    path = _HOOKS_BY_SCRIPT.get(os.path.basename(getattr(module, "__file__", None) or ""))
    return LibraryHooks() if path is None else _load(path).HOOKS


def find_message_format(payload: bytes | None) -> MessageFormat | None:
    """Return the format that a payload may have. A viewer shows such tasks without the library that sent them."""
    return _load(_MESSAGES) if payload and payload.startswith(_MESSAGE_PREFIXES) else None


@cache
def _load(path: str) -> Any:
    return import_module(path)
