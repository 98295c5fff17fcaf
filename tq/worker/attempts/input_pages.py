"""Fetches the results that a task receives from its dependencies.

The first page arrives with the task. The worker fetches the rest through the attempt's channel, either before the
handler starts or, if the handler reads page by page, while it is running.
"""

from collections.abc import AsyncIterator, Iterator

from tq.attempt.checkpoints import afetch_page, fetch_page
from tq.attempt.inputs import Page, Rows
from tq.errors import StaleFence
from tq.worker.context import AttemptContext


def iter_pages(context: AttemptContext) -> Iterator[Rows]:
    """Yield all pages of dependency results, starting from the first. Fetched pages are not kept in memory."""
    inputs = context.inputs
    assert inputs is not None, "the task receives no results from dependencies"
    yield inputs.rows
    cursor = inputs.cursor
    while cursor is not None:
        rows, cursor = _require_rows(fetch_page(context, cursor), context)
        yield rows


async def aiter_pages(context: AttemptContext) -> AsyncIterator[Rows]:
    """Yield all pages of dependency results without blocking the event loop. Fetched pages are not kept in memory."""
    inputs = context.inputs
    assert inputs is not None, "the task receives no results from dependencies"
    yield inputs.rows
    cursor = inputs.cursor
    while cursor is not None:
        rows, cursor = _require_rows(await afetch_page(context, cursor), context)
        yield rows


def _require_rows(page: Page, context: AttemptContext) -> tuple[Rows, bytes | None]:
    """Return a page's rows and cursor. Raises ``StaleFence`` if it has no rows, because the attempt has ended."""
    rows, cursor = page
    if rows is None:
        raise StaleFence(
            f"cannot fetch the results of the dependencies of task {context.id}: this attempt has ended",
            detail={"id": context.id},
        )
    return rows, cursor


def fetch_all_inputs(context: AttemptContext) -> None:
    """Fetch the remaining dependency results. Called before the handler starts."""
    inputs = context.inputs
    if inputs is not None and inputs.cursor is not None:
        inputs.set_all_rows([row for rows in iter_pages(context) for row in rows])


async def afetch_all_inputs(context: AttemptContext) -> None:
    """Fetch the dependency results that did not arrive with the task, without blocking the event loop."""
    inputs = context.inputs
    if inputs is not None and inputs.cursor is not None:
        inputs.set_all_rows([row async for rows in aiter_pages(context) for row in rows])
