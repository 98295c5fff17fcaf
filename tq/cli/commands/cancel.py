"""``tq cancel``: by id, or all of a filter, which is a job of the broker as a retry or purge is."""

from __future__ import annotations

from typing import Annotated, Any

import attrs
import typer

from tq.cli import times
from tq.cli.base import COMMON, Common, DryRun, Yes, connect, reports_errors
from tq.cli.commands.retry_purge import PAST, AsOf, Bulk, tasks
from tq.cli.options import filters
from tq.cli.options.filters import NOTHING_GIVEN, Given, filtered
from tq.cli.output import render
from tq.cli.output.changes import print_changes
from tq.model.enums import END_NAMES, ENDS, GROUPS


def add(app: typer.Typer) -> None:
    app.command("cancel", short_help="Cancel queued or running tasks.")(cancel)


@reports_errors
@filtered
def cancel(
    context: typer.Context,
    ids: filters.SomeIds = None,
    given: Given = NOTHING_GIVEN,
    limit: filters.Limit = None,
    grace: Annotated[
        str | None,
        typer.Option(
            "--grace",
            metavar="DURATION",
            help="How long a running task has to stop before it is forcibly cancelled. [default: 10s]",
        ),
    ] = None,
    wait: Annotated[
        str | None,
        typer.Option(
            "--wait", metavar="DURATION", help="Wait up to this long for each running task to stop. Requires task IDs."
        ),
    ] = None,
    as_of: AsOf = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Cancel tasks, selected by ID or with filter options.

    Tasks that are not running are cancelled immediately. Running tasks are asked to stop, and may still complete during
    the grace period.

    Example: tq cancel 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 --wait 15s

    Example: tq cancel --queue mail --state queued --dry-run
    """
    grace_s, wait_s = times.seconds("--grace", grace), times.seconds("--wait", wait)
    if wait_s is not None and not ids:
        raise typer.BadParameter(
            "this option requires task IDs. After cancelling with a filter, check progress with `tq list --state "
            "running`",
            param_hint="--wait",
        )
    with connect(context, common) as client:
        bulk = _Cancels(context, common.output, client, "cancel", grace=grace_s)
        bulk.wait_s = wait_s
        bulk.change(ids, given, limit, as_of, dry_run, yes)


class _Cancels(Bulk):
    kind = "unfinished"
    wait_s: float | None = None

    def change_where(self, given: Given, limit: int | None, as_of: float | None, dry_run: bool, yes: bool) -> None:
        """Ended tasks are left alone, also where they are named beside others."""
        states = given.fields(self.world).get("state", [])
        named = [states] if isinstance(states, str) else states
        live = [name for name in named if name not in END_NAMES and not GROUPS.get(name, GROUPS["live"]) <= ENDS]
        if live or not named or dry_run:  # a dry run says what is wrong
            super().change_where(attrs.evolve(given, state=live or given.state), limit, as_of, dry_run, yes)
            return
        from tq.client.models import Job

        self.finished(given, Job("", "cancel", 0, 0, True))

    def work_ids(self, ids: list[str]) -> None:
        rows = [render.plain(change) for change in self.client.cancel_many(ids, **self.more)]
        for row in rows:
            if self.wait_s is not None and row["state"] == "cancelling":
                row["state"] = self.client.wait(row["id"], self.wait_s).state
        print_changes(self.world, self.output, rows)

    def summary(self, job: Any) -> str:
        """Running tasks are asked to stop, and may still complete."""
        asked = f", asked {tasks(job.asked)} to stop" if job.asked else ""
        return f"{PAST[self.verb]} {tasks(job.done - job.asked)}{asked}"

    def document(self, job: Any) -> Any:
        """With the names of the first release."""
        return {**render.plain(job), "cancelled": job.done - job.asked, "told": job.asked, "late": 0}
