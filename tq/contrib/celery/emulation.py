"""The base class of ``tq.contrib.celery``, which explains the parts of Celery's API that are not supported."""

from typing import Final, NoReturn

from tq.errors import Unsupported

_ALTERNATIVES: Final = {
    "link": "Use a chain instead: `task.s(...) | next.s()`",
    "shared_task": "Use `@app.task` instead",
    "rate_limit": "Set a rate limit on the queue with `tq queues set QUEUE --rate RATE`",
    "base": "Use worker middleware instead",
    "control": "Use `tq workers` and `tq list` instead",
    "link_error": "Call `.on_error(handler.si(...))` on the signature, chain, group or chord",
    "conf": "Pass settings as arguments to `Celery(...)`. Instead of task_always_eager, use `tq.testing.inline(app)`",
    "apply": "Call the task as a function, or use `tq.testing.inline(app)`",
    "autodiscover_tasks": "Import your task modules in the module that you pass to `tq worker`",
}


def suggest_alternative(name: str) -> str:
    return _ALTERNATIVES.get(name, "Remove it, or port this code to `tq.App`")


class NotHere(Unsupported, AttributeError):
    """The attribute exists in Celery, but tq's compatibility API does not provide it."""

    __module__ = "tq.contrib.celery"  # Stored errors contain this path.


class CeleryEmulation:
    """A base class for partial equivalents of Celery's classes. A missing attribute raises ``NotHere`` with a hint."""

    _celery_name = "Celery"

    def __getattr__(self, name: str) -> NoReturn:
        """Explain that this part of Celery's API is unsupported, and suggest an alternative.

        Private names get a plain ``AttributeError``, because libraries test for them.
        """
        if name.startswith("_"):
            raise AttributeError(name)
        raise NotHere(f"tq.contrib.celery does not support `{self._celery_name}.{name}`. {suggest_alternative(name)}")
