"""``tq erase``: cancel and delete everything that belongs to one owner."""

from contextlib import ExitStack
from functools import partial
from typing import Annotated, Final

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, Yes, confirm, connect, fail
from tq.cli.console import echo, print_message
from tq.cli.options import shared
from tq.cli.output import render
from tq.errors import InvalidState, WaitTimeout
from tq.util.quantities import pluralize
lazy from tq.client.filters import check_owner
lazy from tq.client.operations.outbox_search import OWNER_SEARCHES
lazy from tq.contrib.outbox.diagnosis import find_owned
lazy from tq.contrib.outbox.tables import open_named_database

UNREACHABLE: Final = (
    "each node's journal",
    "free pages in each node's store",
    "backups",
    "uncommitted workflow plans",
    "tombstones and deduplication keys",
    "the audit log",
    "the keys of configured limits",
    "tasks that have no owner",
    "worker logs and error trackers",
    "rejected outbox rows, and without --outbox, rows that no relay has reported",
)
"""The places in ``docs/operations/erasure.md`` that can still hold an owner's data."""


def erase(
    context: typer.Context,
    owner: Annotated[str, typer.Argument(metavar="OWNER", help="The tenant or user, as in the task option `owner`.")],
    wait: Annotated[
        str,
        typer.Option("--wait", metavar="DURATION", help="How long to wait for tasks to stop and cleanups to finish."),
    ] = "2m",
    outbox: shared.InspectedOutbox = None,
    yes: Yes = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Cancel an owner's tasks, wait for their cleanups, and permanently delete them.

    The command also removes the owner's schedules, promises and signals. It keeps failed cleanups, such as a refund,
    and tasks that another owner shares. If anything remains, it lists that and exits with 1. You can repeat it.

    It needs an operator's API key for all queues that the owner uses. To preview it, run `tq list --owner OWNER`.

    It waits for all outbox rows that a relay has reported. With --outbox, it reads the outbox itself, and waits only
    for the owner's rows.

    Example: tq erase customer-42
    """
    owner, wait_s = check_owner(owner), times.parse_duration("--wait", wait) or 0
    with connect(context, common) as client, ExitStack() as stack:
        if outbox is not None:
            OWNER_SEARCHES.append(search := partial(find_owned, open_named_database(outbox)))
            stack.callback(OWNER_SEARCHES.remove, search)
        confirm(context, yes, f"Cancel and permanently delete all tasks, promises and schedules of owner {owner}?")
        try:
            erasure = client.erase(owner, timeout=wait_s)
        except (InvalidState, WaitTimeout) as error:
            if "remaining" not in error.detail:
                raise
            if common.output is not Format.TABLE:
                render.print_document({**error.detail, "unreachable": list(UNREACHABLE)}, common.output)
            fail(error.message)
    if common.output is not Format.TABLE:
        document = {**render.to_json(erasure), "remaining": [], "unreachable": list(UNREACHABLE)}
        render.print_document(document, common.output)
    elif erasure.purged or erasure.schedules or erasure.cancelled:
        echo(
            f"erased {owner}: cancelled {pluralize(erasure.cancelled, 'task')}, purged "
            f"{pluralize(erasure.purged, 'task')} and removed {pluralize(erasure.schedules, 'schedule')}"
        )
    else:
        echo(f"owner {owner} has no tasks, promises or schedules. If you expected some, check the spelling")
    print_message(f"An erasure cannot reach these places: {'; '.join(UNREACHABLE)}.")
