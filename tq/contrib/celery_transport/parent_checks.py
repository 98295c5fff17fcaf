"""Batched reads for the check that ``AsyncResult.get()`` makes of a result's parents.

Celery reads the state of every parent, one at a time, before the timeout starts and again in every polling interval.
The parents of a chord's body are all parts of the chord, so a large chord would overrun any timeout.
"""

from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from typing import Any

from celery.result import AsyncResult, ResultSet


def batch_parent_checks(app: Any) -> None:
    """Make a Celery app read the states of a result's parent tasks in batches.

    The check is replaced on the app's own subclass of ``AsyncResult``, so that other apps are not affected.
    """
    app.AsyncResult._maybe_reraise_parent_error = _raise_parent_error


def _raise_parent_error(result: Any) -> None:
    """Raise the error of a failed parent task as Celery does, but without one request per parent."""
    reading_ahead = getattr(result.backend, "reading_ahead", None)  # The task may use another result backend.
    with nullcontext() if reading_ahead is None else reading_ahead(list(_iter_unfinished_ids(result._parents()))):
        AsyncResult._maybe_reraise_parent_error(result)


def _iter_unfinished_ids(results: Iterable[Any]) -> Iterator[str]:
    """Yield the ids of the results, including those in groups, whose final state Celery has not cached."""
    for result in results:
        if isinstance(result, ResultSet):
            yield from _iter_unfinished_ids(result.results)
        elif result._cache is None:
            yield result.id
