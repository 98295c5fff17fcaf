"""A task's *owner*, such as a tenant, which is stored as the tag ``tq-owner:NAME``.

That tag and ``MARK_TAGS`` are the *inherited tags*. They describe the caller instead of the call, so a task passes them
on to the tasks that it creates, and repeated submissions are compared without them.
"""

from collections.abc import Container, Iterable, Sequence
from typing import Final

from tq import limits
from tq.model.enums import HOOK_HEADER, STEP_HEADER, Feature
from tq.model.names import check_name
from tq.model.task_options import Spec

OWNER_PREFIX: Final = "tq-owner:"
OWNER_CHARS_MAX: Final = limits.TAG_CHARS_MAX - len(OWNER_PREFIX)
CLEANUP_TAG: Final = "tq-cleanup"
"""On a task that a compensation, a hook, a ``finally`` block or a context manager's exit has created."""
SHARED_TAG: Final = "tq-shared"
"""On a task that the broker has returned to another owner's call."""
COMPENSATION_TAG: Final = "tq-compensation"
"""On a task with a unique key that a compensation has created, so that no newer submission cancels it."""
MARK_TAGS: Final = (CLEANUP_TAG, SHARED_TAG, COMPENSATION_TAG)
SEVERAL_OWNERS_TAG: Final = OWNER_PREFIX
"""What a batch passes on if the owners of its items differ. No task can inherit it."""


def owner_tag(name: object) -> str:
    """Return the tag that marks an owner's tasks. Raises ``InvalidRequest`` unless ``name`` is a valid string."""
    return OWNER_PREFIX + check_name("owner", name, OWNER_CHARS_MAX)


def owner_of(tags: Iterable[str]) -> str | None:
    """Return the owner of a task that has these tags, or None."""
    for tag in tags:
        if tag.startswith(OWNER_PREFIX):
            return tag.removeprefix(OWNER_PREFIX)
    return None


def is_cleanup(tags: Container[str], headers: Container[str]) -> bool:
    """Return whether a task with these tags and header names is a compensation, a hook or another cleanup."""
    return STEP_HEADER in headers or HOOK_HEADER in headers or CLEANUP_TAG in tags


def drops_owners(features: Container[str]) -> bool:
    """Return whether a worker with these features is a Python worker of 0.15.0 or earlier."""
    return Feature.UNWINDS not in features and Feature.STEPS in features


def is_inherited(tag: str) -> bool:
    return tag.startswith(OWNER_PREFIX) or tag in MARK_TAGS


def list_passed_on(tags: Iterable[str], headers: Container[str]) -> tuple[str, ...]:
    """Return the tags that a task passes on to the tasks that it creates."""
    # Only a compensation itself passes on its tag. A loop that it has started could otherwise never be superseded.
    inherited = tuple(tag for tag in tags if is_inherited(tag) and tag != COMPENSATION_TAG)
    if STEP_HEADER in headers:
        inherited += (COMPENSATION_TAG,)
    return (*inherited, CLEANUP_TAG) if CLEANUP_TAG not in inherited and is_cleanup((), headers) else inherited


def merge_passed_on(items: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the tags that a batch passes on, given those of its items."""
    marks = [mark for mark in MARK_TAGS if any(mark in tags for tags in items)]
    owners = set(map(owner_of, items))
    if len(owners) > 1:
        return (SEVERAL_OWNERS_TAG, *marks)
    return (*[OWNER_PREFIX + owner for owner in owners if owner is not None], *marks)


def with_inherited(spec: Spec, tags: Iterable[str]) -> Spec:
    """Return a task whose inherited tags are replaced with those among ``tags``."""
    return spec._replace(tags=(*[tag for tag in spec.tags if not is_inherited(tag)], *filter(is_inherited, tags)))
