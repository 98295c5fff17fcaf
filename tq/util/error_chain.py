"""Finds the exceptions that led to another one."""

from __future__ import annotations


def find_cause_ids(
    error: BaseException, *, includes_contexts: bool = True, includes_suppressed: bool = False
) -> set[int]:
    """Return the ``id`` of an error, and of its causes, contexts and group members at any depth.

    Without ``includes_contexts``, an error that was merely being handled when another was raised does not count.
    With ``includes_suppressed``, it counts even after ``raise ... from None``.
    """
    to_visit: list[BaseException | None] = [error]
    ids: set[int] = set()
    while to_visit:
        current = to_visit.pop()
        if current is None or id(current) in ids:
            continue
        ids.add(id(current))
        to_visit.append(current.__cause__)
        if includes_contexts and (includes_suppressed or not current.__suppress_context__):
            to_visit.append(current.__context__)
        if isinstance(current, BaseExceptionGroup):
            to_visit += current.exceptions
    return ids
