"""Celery's canvas (signatures, chains, groups and chords) for ``tq.contrib.celery``.

```python
from tq.contrib.celery import chain, chord, group

chain(fetch.s(url), parse.s(), store.s("pages"))()
(fetch.s(url) | parse.s()).delay()
chord(group(count.s(path) for path in paths), total.s())().get()
```

Each canvas becomes a ``tq.Workflow`` that the broker coordinates, so there is no result backend to poll, and a worker
crash cannot lose a step. ``map``, ``starmap`` and ``chunks`` create one task per item, whereas Celery processes the
items sequentially in one task. The results are the same.
"""

import itertools
from collections.abc import Iterable, Mapping
from typing import Any, Protocol, cast

from tq.app.task import BoundTask
from tq.app.workflows.workflow import Workflow, build_group
from tq.calls.arguments import check_positional, snapshot
from tq.contrib.celery.emulation import CeleryEmulation
from tq.contrib.celery.options import translate_submit_options
from tq.contrib.celery.results import AsyncResult, EmptyGroupResult, wrap_handle
from tq.contrib.celery.results import GroupResult as GroupResult
from tq.errors import InvalidRequest, Unsupported
lazy from tq.app.app import App


class SignatureTask(Protocol):
    """The part of ``CeleryTask`` that a signature uses."""

    @property
    def name(self) -> str: ...

    def with_options(self, options: Mapping[str, Any]) -> BoundTask[..., Any]: ...


class Canvas(CeleryEmulation):
    """The base class of signatures, chains, groups and chords. Call one to submit it, or combine them with ``|``."""

    _celery_name = "Signature"

    def __init__(self) -> None:
        self.errbacks: list[Signature] = []

    def flow(self, before: Workflow[Any] | None = None) -> Workflow[Any]:
        """Convert the canvas to a ``tq.Workflow`` that runs after the workflow ``before``, if that is given.

        The tasks that were added with ``link_error`` become the workflow's failure handlers.
        """
        flow = self._build_workflow(before)
        for errback in self.errbacks:
            flow = flow.on_failure(errback.bound(), *errback.args, **errback.kwargs)
        return flow

    def _build_workflow(self, before: Workflow[Any] | None) -> Workflow[Any]:
        """Return this canvas as a workflow that runs after ``before``, without its error handlers."""
        raise AssertionError(f"{type(self).__name__} must implement _build_workflow()")

    def __or__(self, other: Canvas) -> Canvas:
        """Return a canvas that runs ``other`` after this one. A group followed by a non-group is a chord."""
        if not isinstance(other, Canvas):
            return NotImplemented
        return chord(self, other) if isinstance(self, group) and not isinstance(other, group) else chain(self, other)

    def link_error(self, errback: Signature) -> Canvas:
        """Add a task that runs if this canvas fails, and return the canvas. ``on_error`` is an alias.

        Args:
            errback: An immutable signature, ``handler.si(...)``. The handler can read the error from
                ``tq.current().parents``.

        Raises:
            Unsupported: ``errback`` is not an immutable signature.
        """
        if not isinstance(errback, Signature) or not errback.immutable:
            raise Unsupported(
                "link_error() requires an immutable signature: `handler.si(...)`. The handler can read the error from "
                "`tq.current().parents`"
            )
        self.errbacks.append(errback)
        return self

    on_error = link_error

    def delay(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit the canvas and return its result object. Only a signature accepts additional arguments."""
        return self.apply_async(args, kwargs)

    __call__ = delay

    def apply_async(
        self, args: Iterable[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        """Submit the canvas. Raises Unsupported for arguments and options, which belong on its signatures."""
        names = [name for name, value in options.items() if value is not None]
        if names:
            # This call only validates. It raises for an option that signatures do not support either, for which the
            # advice below would be wrong.
            translate_submit_options(options, priority_step=0)
            raise Unsupported(
                f"a {type(self).__name__} does not accept {' or '.join(names)}. Set options on its signatures: "
                f"`task.s(...).set({', '.join(f'{name}=...' for name in names)})`"
            )
        if tuple(args or ()) or kwargs:
            raise Unsupported(
                f"a {type(self).__name__} does not accept arguments when you submit it. Pass them to its signatures: "
                "`task.s(...)`"
            )
        if (flow := self.flow()).is_empty:
            return EmptyGroupResult()
        handle = flow.submit()
        return wrap_handle(cast("App", handle.app), handle)


class Signature(Canvas):
    """A task call that has not been submitted yet, created by ``task.s(...)`` or ``task.si(...)``.

    In a chain, the previous task's result becomes the first argument, unless the signature is immutable (``si``).
    """

    def __init__(
        self, task: SignatureTask, args: tuple[Any, ...], kwargs: dict[str, Any], *, immutable: bool = False
    ) -> None:
        super().__init__()
        self.task = task
        self.args = snapshot(args)
        self.kwargs = snapshot(kwargs)
        self.immutable = immutable
        self.options: dict[str, Any] = {}

    def __repr__(self) -> str:
        arguments = [*map(repr, self.args), *[f"{name}={value!r}" for name, value in self.kwargs.items()]]
        return f"{self.task.name}({', '.join(arguments)})"

    def set(self, *, immutable: bool | None = None, **options: Any) -> Signature:
        """Set ``apply_async`` options or the ``immutable`` flag on this signature, and return it."""
        self.options.update(options)
        if immutable is not None:
            self.immutable = immutable
        return self

    def clone(self, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any) -> Signature:
        """Return a copy with ``args`` prepended, and with ``kwargs`` and ``options`` merged in."""
        cloned = Signature(
            self.task,
            (*check_positional(args), *self.args),
            {**self.kwargs, **(kwargs or {})},
            immutable=self.immutable,
        )
        cloned.errbacks = list(self.errbacks)
        return cloned.set(**{**self.options, **options})

    def apply_async(
        self, args: Iterable[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        """Submit the call and return its ``AsyncResult``. An immutable signature ignores ``args`` and ``kwargs``."""
        merged = self.clone(() if self.immutable else args or (), None if self.immutable else kwargs, **options)
        handle = merged.flow().submit()
        return AsyncResult(cast("App", handle.app), handle)

    def bound(self) -> BoundTask[..., Any]:
        """Return the underlying tq task with this signature's options, such as its queue, applied."""
        return self.task.with_options(self.options)

    def _build_workflow(self, before: Workflow[Any] | None) -> Workflow[Any]:
        """Return a workflow that runs this call after the workflow ``before``, if that is given.

        The call receives the result of ``before`` as its first argument, unless the signature is immutable (``si``).
        """
        task = self.bound()
        if before is None:
            return task.task(*self.args, **self.kwargs)
        if self.immutable:
            return before.then(task.task(*self.args, **self.kwargs))
        workflow: Workflow[Any] = before.then(task, *self.args, **self.kwargs)
        return workflow


class chain(Canvas):  # The lower-case names match Celery's.
    """A sequence of tasks, each of which receives the previous result. In a group, every member receives it."""

    def __init__(self, *steps: Any) -> None:
        super().__init__()
        self.tasks = _normalize_members(steps)
        if not self.tasks:
            raise InvalidRequest("a chain cannot be empty. Pass at least one signature")

    def __or__(self, other: Canvas) -> Canvas:
        """Return a canvas that runs ``other`` after this one."""
        if len(self.tasks) > 1 and _is_empty(self.tasks[-1]) and isinstance(other, Signature) and not self.errbacks:
            return chain(*self.tasks[:-1], chord(self.tasks[-1], other))
        return super().__or__(other)

    def _build_workflow(self, before: Workflow[Any] | None) -> Workflow[Any]:
        for step in self.tasks:
            before = step.flow(before)
        assert before is not None
        return before


class group(Canvas):
    """A set of tasks that run concurrently. Its result is the list of their results."""

    def __init__(self, *tasks: Any) -> None:
        super().__init__()
        self.tasks = _normalize_members(tasks)
        if any(map(_is_empty, self.tasks)):  # Celery would omit it from the results, whereas tq nests groups.
            raise InvalidRequest("an empty group cannot be a member of another group. Leave it out")

    def _build_workflow(self, before: Workflow[Any] | None) -> Workflow[Any]:
        if before is not None and not self.tasks:  # Celery passes on either the previous result or an empty list.
            raise InvalidRequest(
                "an empty group cannot follow a task. Leave it out, or write `chord(header, task.s(...))` to pass an "
                "empty list to the next task"
            )
        flows = [task.flow(before) for task in self.tasks]
        # Each member's workflow starts with the tasks of ``before``, which the group includes only once. With the
        # policy "stop", a failed member fails the group.
        return build_group(() if before is None else before.nodes, flows, "group", "stop")


class chord(Canvas):
    """A group (the header) and a task (the body) that receives the list of the group's results.

    Submit it with ``chord(header, body)()`` or ``chord(header)(body)``.
    """

    def __init__(self, header: Any, body: Canvas | None = None) -> None:
        super().__init__()
        self.header = header if isinstance(header, Canvas) else group(header)
        self.body = body

    def _build_workflow(self, before: Workflow[Any] | None) -> Workflow[Any]:
        if self.body is None:
            raise InvalidRequest("a chord needs a body. Write `chord(header, body)` or `chord(header)(body)`")
        if before is not None and _is_empty(self.header) and isinstance(self.body, Signature):
            return self.body.clone(() if self.body.immutable else ([],), immutable=True).flow(before)
        return self.body.flow(self.header.flow(before))

    def __call__(self, body: Canvas | None = None) -> Any:
        """Submit the chord, with ``body`` if it is given, as in Celery's ``chord(header)(body)``. Return its result
        object.
        """
        with_body = chord(self.header, body or self.body)
        with_body.errbacks = self.errbacks
        return with_body.apply_async()


def build_starmap(task: SignatureTask, items: Iterable[Any]) -> group:
    """Return a group with one call of ``task`` for each tuple of arguments."""
    return group([Signature(task, tuple(args), {}) for args in items])


def chunks(task: SignatureTask, items: Iterable[Any], size: int) -> group:
    """Return a group with one call of ``task`` for each tuple of arguments, nested in groups of up to ``size``."""
    rest = iter(build_starmap(task, items).tasks)
    # Take `size` items at a time, until that gives an empty list.
    parts = iter(lambda: list(itertools.islice(rest, size)), [])
    return group([group(part) for part in parts])


def _is_empty(canvas: Canvas) -> bool:
    return isinstance(canvas, group) and not canvas.tasks and not canvas.errbacks


def _normalize_members(arguments: tuple[Any, ...]) -> list[Canvas]:
    """Normalize the arguments of ``group(a, b)`` and ``group([a, b])`` to a list of canvases."""
    first: Any = arguments[0] if len(arguments) == 1 else None
    members = list(first) if first is not None and not isinstance(first, Canvas) else list(arguments)
    for member in members:
        if not isinstance(member, Canvas):
            raise InvalidRequest.of("a chain or group member", member, "must be a signature, such as `task.s(...)`")
    return members
