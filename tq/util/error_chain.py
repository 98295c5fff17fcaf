"""Finds the exceptions that led to another one."""


def find_cause_ids(
    error: BaseException, *, includes_contexts: bool = True, includes_suppressed: bool = False
) -> set[int]:
    """Return the ``id`` of each error that ``find_causes`` returns."""
    return set(
        map(id, find_causes(error, includes_contexts=includes_contexts, includes_suppressed=includes_suppressed))
    )


def find_causes(
    error: BaseException, *, includes_contexts: bool = True, includes_suppressed: bool = False
) -> list[BaseException]:
    """Return an error, and its causes, contexts and group members at any depth.

    Without ``includes_contexts``, an error that was merely being handled when another was raised does not count.
    With ``includes_suppressed``, it counts even after ``raise ... from None``.
    """
    to_visit: list[BaseException | None] = [error]
    found: dict[int, BaseException] = {}
    while to_visit:
        current = to_visit.pop()
        if current is None or id(current) in found:
            continue
        found[id(current)] = current
        to_visit.append(current.__cause__)
        if includes_contexts and (includes_suppressed or not current.__suppress_context__):
            to_visit.append(current.__context__)
        if isinstance(current, BaseExceptionGroup):
            to_visit += current.exceptions
    return list(found.values())
