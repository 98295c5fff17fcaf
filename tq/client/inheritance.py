"""Gives new tasks the inherited tags (``tq/model/owners.py``) of the task that creates them."""

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, Final

import attrs

from tq.client.task_records import Debounce, TaskSpec
from tq.errors import InvalidRequest
from tq.model.owners import CLEANUP_TAG, COMPENSATION_TAG, OWNER_PREFIX, SEVERAL_OWNERS_TAG, SHARED_TAG, owner_of
from tq.runtime.finally_blocks import is_in_finally
from tq.runtime.frames import current_frames, module_of
from tq.util.libraries import list_hooks
from tq.util.running_task import CURRENT_CONTEXT

_IS_CLEANING_UP: Final = ContextVar("tq_is_cleaning_up", default=False)
EXIT_METHODS: Final = ("__exit__", "__aexit__")
_OUTSIDE_TASK: Final = ("tq.app.invoke", "tq.worker.executors", "asyncio.events", "trio._core._run")
"""The modules that call a task's code. Their callers belong to the program that runs the worker."""


def inherit(specs: list[TaskSpec], context: Any, *, may_be_cleanup: bool = True) -> list[TaskSpec]:
    """Return the tasks that the running task with this ``context`` is creating, with their inherited tags."""
    specs = _inherit_owner(specs, context, may_be_cleanup=may_be_cleanup)
    if COMPENSATION_TAG in context.inherited_tags and may_be_cleanup and not context.side_state.omits_marks:
        return [_mark_compensation(spec) for spec in specs]
    return specs


def _mark_compensation(spec: TaskSpec) -> TaskSpec:
    if spec.unique is None or isinstance(spec.unique, Debounce) or not _has_valid_tags(spec):
        return spec
    return attrs.evolve(spec, tags=[*[tag for tag in spec.tags if tag != COMPENSATION_TAG], COMPENSATION_TAG])


def _has_valid_tags(spec: TaskSpec) -> bool:
    """Return whether tags can be added to the task. Encoding reports the error otherwise."""
    return isinstance(spec.tags, Iterable) and not isinstance(spec.tags, str)


def _inherit_owner(specs: list[TaskSpec], context: Any, *, may_be_cleanup: bool) -> list[TaskSpec]:
    """Add the caller's owner, and the marks that spare a task from a cancellation by tag or owner.

    A task without an owner or tags stays unchanged, because no filter by tag can select it.
    """
    passed_on: tuple[str, ...] = context.inherited_tags
    owner = owner_of(passed_on) if passed_on else None
    if owner is None and not any(spec.tags or spec.owner is not ... for spec in specs):
        return specs
    may_be_cleanup = may_be_cleanup and not context.side_state.omits_marks
    is_cleanup = may_be_cleanup and (CLEANUP_TAG in passed_on or is_cleaning_up(context))
    if owner is None and not is_cleanup:
        return specs
    is_shared = may_be_cleanup and SHARED_TAG in passed_on
    return [_inherit(spec, owner, is_cleanup=is_cleanup, is_shared=is_shared) for spec in specs]


def is_cleaning_up(context: Any) -> bool:
    """Return whether the running task calls from a ``finally`` block or from the exit of a context manager."""
    is_unwinding = context.step_log is not None and context.step_log.is_unwinding
    return _IS_CLEANING_UP.get() or is_unwinding or is_in_cleanup_block()


def is_in_cleanup_block() -> bool:
    """Return whether the caller's own call stack is in a ``finally`` block or in the exit of a context manager."""
    libraries, committer = list_hooks(), ""
    for frame in current_frames():
        module = module_of(frame)
        if module.startswith(_OUTSIDE_TASK):
            break
        if (package := module.partition(".")[0]) in ("tq", committer):
            continue
        if any(hooks.is_commit(frame) for hooks in libraries):
            committer = package  # The exit of a transaction runs its commit callbacks, which submit ordinary work.
        elif is_in_finally(frame) or (not committer and frame.f_code.co_name in EXIT_METHODS):
            return True
    return False


def wrap_for_thread[T](submit: Callable[[], T]) -> Callable[[], T]:
    """Prepare a submission for a thread or commit hook, whose stack does not show whether the caller is cleaning up."""
    if (context := CURRENT_CONTEXT.get(None)) is None or not is_cleaning_up(context):
        return submit

    def submit_cleanup() -> T:
        with _IS_CLEANING_UP.set(True):
            return submit()

    return submit_cleanup


def _inherit(spec: TaskSpec, caller_owner: str | None, *, is_cleanup: bool, is_shared: bool) -> TaskSpec:
    if not _has_valid_tags(spec):
        return spec
    tags, owner, marks = list(spec.tags), spec.owner, [CLEANUP_TAG] * is_cleanup
    has_owner_tag = any(isinstance(tag, str) and tag.startswith(OWNER_PREFIX) for tag in tags)
    if owner is ... and not has_owner_tag and caller_owner is not None:
        if OWNER_PREFIX + caller_owner != SEVERAL_OWNERS_TAG:
            owner = caller_owner
            marks += [SHARED_TAG] * is_shared
        elif not spec.promise:  # A promise that a batch completes has the owner of the task that requests it.
            raise InvalidRequest(
                f"cannot choose an owner for {spec.type}, because the items of the running batch have different "
                "owners. Set `owner` in this call or in the task's declaration, so that an erasure finds the new task. "
                "Use `owner=None` for a task without an owner"
            )
    if tags or isinstance(owner, str):
        tags += [mark for mark in marks if mark not in tags]
    return attrs.evolve(spec, tags=tags, owner=owner)
