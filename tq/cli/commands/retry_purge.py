"""``tq retry`` and ``tq purge``: by id, or all of a filter.

By filter the broker does the work in the background, as one job; this waits for it and says how far it is. Before that
it says how many tasks it will be, and asks; the job then touches nothing that came since.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.base import (
    COMMON,
    INTERRUPTED,
    Common,
    DryRun,
    Format,
    World,
    Yes,
    confirm,
    connect,
    fail,
    reports_errors,
    world,
)
from tq.cli.commands.tasks import LIST_COLUMNS, LIST_SHOWN
from tq.cli.console import echo, say
from tq.cli.options import filters
from tq.cli.options.filters import NOTHING_GIVEN, Given, filtered
from tq.cli.output import render
from tq.cli.output.changes import changes
from tq.errors import NotFound, PermissionDenied, TqError
from tq.model.enums import PURGED

PAST = {"retry": "retried", "purge": "purged", "cancel": "cancelled"}
MEMBERS_PAGE = 1_000
MEMBERS_COUNTED_MAX = 10_000


AsOf = Annotated[
    str | None,
    typer.Option(
        "--as-of",
        metavar="TIME",
        help="Cutoff time for a filter. Pass the time that a dry run printed to leave out tasks that are newer "
        "than that preview.",
    ),
]


def add(app: typer.Typer) -> None:
    app.command("retry", short_help="Retry dead, cancelled, expired or skipped tasks.")(retry)
    app.command("purge", short_help="Permanently delete finished tasks.")(purge)


@reports_errors
@filtered
def retry(
    context: typer.Context,
    ids: filters.SomeIds = None,
    given: Given = NOTHING_GIVEN,
    limit: filters.Limit = None,
    delay: Annotated[
        str | None,
        typer.Option(
            "--delay", metavar="DURATION", help="Wait this long before running the tasks again, such as 30s, 10m or 2h."
        ),
    ] = None,
    alone: Annotated[
        bool,
        typer.Option(
            "--alone",
            help="Retry only the given task IDs. By default, dependent tasks that were skipped because of these "
            "tasks are also retried.",
        ),
    ] = False,
    as_of: AsOf = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Retry dead, cancelled, expired or skipped tasks.

    Select the tasks by ID or with filter options. A retried task keeps its ID. To run a finished task as a new task,
    use tq run-again.

    Example: tq retry --state dead --queue mail --ended-since 2h --dry-run
    """
    delay_s = times.seconds("--delay", delay) or 0.0
    if alone and not ids:
        raise typer.BadParameter(
            "this option requires task IDs and cannot be used with filter options", param_hint="--alone"
        )
    more = {"alone": True} if alone else {}
    with connect(context, common) as client:
        Bulk(context, common.output, client, "retry", delay=delay_s, **more).change(
            ids, given, limit, as_of, dry_run, yes
        )


@reports_errors
@filtered
def purge(
    context: typer.Context,
    ids: filters.SomeIds = None,
    given: Given = NOTHING_GIVEN,
    limit: filters.Limit = None,
    as_of: AsOf = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Permanently delete finished tasks, including their payloads and results.

    Select the tasks by ID or with filter options. You cannot undo a purge.

    Example: tq purge --state completed --older-than 1h --dry-run
    """
    with connect(context, common) as client:
        Bulk(context, common.output, client, "purge").change(ids, given, limit, as_of, dry_run, yes)


class Bulk:
    """A change of many tasks, and what is told of it."""

    kind = "finished"
    """The tasks that it may touch, in a word."""

    def __init__(self, context: typer.Context, output: Format, client: Any, verb: str, **more: Any) -> None:
        """verb: "retry" or "purge", as the client has it too. more: what it takes beside the tasks."""
        self.context = context
        self.world = world(context)
        self.output = output
        self.client = client
        self.verb = verb
        self.more = more

    def change(
        self, ids: list[str] | None, given: Given, limit: int | None, as_of: str | None, dry_run: bool, yes: bool
    ) -> None:
        """By ids, or all of a filter: whichever was given."""
        if as_of is not None and (ids or dry_run):
            raise typer.BadParameter(
                f"this option cannot be combined with {'task IDs' if ids else '--dry-run'}", param_hint="--as-of"
            )
        if ids:
            filters.only_ids(given, limit)
            self._change_ids(filters.full_ids(self.client, ids), dry_run, yes)
        else:
            filters.need_filter(given)
            self.change_where(given, limit, times.past("--as-of", as_of, self.world.now()), dry_run, yes)

    def _change_ids(self, ids: list[str], dry_run: bool, yes: bool) -> None:
        if dry_run:
            self.show_ids(ids)
            return
        if self.verb == "purge" and not yes:
            confirm(self.context, yes, f"Purge {self._describe(ids)}?")
        self.work_ids(ids)

    def _describe(self, ids: list[str]) -> str:
        """Describe the tasks that these ids stand for. The id of a group stands for all tasks in it."""
        groups = []
        for id in ids:
            try:
                if self.client.get(id, parts=0).members is not None:
                    groups.append(id)
            except NotFound:
                continue  # The change itself reports unknown ids.
            except PermissionDenied:  # The API key may change tasks, but not read them.
                return f"{tasks(len(ids))} or groups, including all members of each group"
        others = [tasks(len(ids) - len(groups))] if len(ids) > len(groups) else []
        return " and ".join([*others, *([_with_members(self.client, groups)] if groups else [])])

    def work_ids(self, ids: list[str]) -> None:
        """Do it to each of these, and say what became of them."""
        verb = getattr(self.client, f"{self.verb}_many")
        changes(self.world, self.output, verb(ids, **self.more))

    def change_where(self, given: Given, limit: int | None, as_of: float | None, dry_run: bool, yes: bool) -> None:
        fields = given.fields(self.world)
        if dry_run:
            self._show_what(given, fields, limit)
            return
        seen_at = self._ask(given, fields, limit, yes)
        as_of = seen_at if as_of is None else as_of
        if as_of is not None:
            fields["as_of"] = as_of
        verb = getattr(self.client, f"{self.verb}_where")
        with _JobProgress(PAST[self.verb], self.world) as tell:
            job = verb(limit=limit, progress=tell, **self.more, **fields)
        self.finished(given, job)

    def show_ids(self, ids: list[str]) -> None:
        """What a change by ids would touch."""
        rows, groups = [], []
        for id in ids:
            try:
                info = self.client.get(id, parts=0)
            except TqError as error:
                rows.append({"id": id, "state": error.message})
                continue
            rows.append(render.plain(info))
            if info.members is not None:
                groups.append(id)
        render.rows(self.world, self.output, rows, LIST_COLUMNS, LIST_SHOWN)
        if groups:
            say(f"the {self.verb} would apply to {_with_members(self.client, groups)}")
        say("dry run: nothing was changed")

    def _show_what(self, given: Given, fields: dict[str, Any], limit: int | None) -> None:
        """What a change by filter would touch: count it, show the first."""
        found = self.client.dry_run(self.verb, limit=limit, **fields)
        shown = [render.plain(info) for info in found.first]
        if self.output is not Format.TABLE:
            told = {"would": self.verb, "count": found.count, "undos": found.undos, "first": shown}
            render.document({**told, "at_least": found.at_least, "as_of": found.as_of}, self.output)
        elif shown:
            render.rows(self.world, self.output, shown, LIST_COLUMNS, LIST_SHOWN)
        more = f", of which the first {len(shown)} are shown" if found.count > len(shown) else ""
        say(f"would {self.verb} {_many(found)}{more}{_undone(found)}. Dry run: nothing was changed")
        if found.count == 0:
            filters.say_doubt(self.client, given.queue, given.type)
        elif found.as_of is not None:
            say(f"to exclude tasks that are newer than this preview, add --as-of {times.moment(found.as_of)}")

    def _ask(self, given: Given, fields: dict[str, Any], limit: int | None, yes: bool) -> float | None:
        """Whether it may be done; of how many tasks, if somebody is there to read it.
        Returns as of when these were counted."""
        if yes or not self.world.is_interactive():
            confirm(self.context, yes, f"{self.verb.capitalize()} all {self.kind} tasks with {given}?")
            return None
        found = self.client.dry_run(self.verb, limit=limit, **fields)
        if found.count == 0:
            say(f"no task with {given} can be {PAST[self.verb]}")
            self._suggest_run_again()
            filters.say_doubt(self.client, given.queue, given.type)
            raise typer.Exit
        many = f"the first {limit:,} tasks" if found.count == limit else _many(found)
        confirm(self.context, yes, f"{self.verb.capitalize()} {many} with {given}{_undone(found)}?")
        as_of: float | None = found.as_of
        return as_of

    def finished(self, given: Given, job: Any) -> None:
        if self.output is Format.TABLE:
            echo(self.summary(job))
        else:
            render.document(self.document(job), self.output)
        if job.failed and job.stopped_by is None:
            say(f"skipped {tasks(job.failed)} that cannot be {PAST[self.verb]}. Run `tq explain ID` to see why")
            self._suggest_run_again()
        elif job.done == 0:
            filters.say_doubt(self.client, given.queue, given.type)
        if job.stopped_by is not None:
            fail(f"the bulk operation was stopped by {job.stopped_by}. The remaining tasks are unchanged")

    def _suggest_run_again(self) -> None:
        if self.verb == "retry":
            say("a task whose steps were compensated cannot be retried. Use `tq run-again ID` to run it as a new task")

    def summary(self, job: Any) -> str:
        return f"{PAST[self.verb]} {tasks(job.done)}"

    def document(self, job: Any) -> Any:
        return render.plain(job)


def _with_members(client: Any, groups: list[str]) -> str:
    """Describe groups by the number of tasks in them, including the tasks of nested groups."""
    count = sum(1 for _ in islice(_members(client, groups, set()), MEMBERS_COUNTED_MAX))
    many = f"{'at least ' if count == MEMBERS_COUNTED_MAX else ''}{count:,} member task{'' if count == 1 else 's'}"
    return f"{len(groups):,} group{'' if len(groups) == 1 else 's'} with {many}"


def _members(client: Any, groups: list[str], seen: set[str]) -> Iterator[str]:
    for group in groups:
        cursor = None
        while True:
            page = client.group_members(group, parts=0, limit=MEMBERS_PAGE, cursor=cursor)
            for info in page.tasks:
                if info.id not in seen and info.state != PURGED:
                    seen.add(info.id)
                    yield from [info.id] if info.members is None else _members(client, [info.id], seen)
            cursor = page.cursor
            if cursor is None:
                break


def _undone(found: Any) -> str:
    return f", and submit {tasks(found.undos)} to compensate their steps" if found.undos else ""


def _many(found: Any) -> str:
    return f"{'at least ' if found.at_least else ''}{tasks(found.count)}"


class _JobProgress:
    """Which job it is, and how far it is when there is something new to tell: on standard error, on a terminal always
    on one line. Left by Ctrl-C, the job goes on."""

    def __init__(self, verb: str, world: World) -> None:
        self._verb = verb
        self._job: Any = None  # nothing was answered yet
        self._is_live = world.is_interactive() and world.is_terminal()
        self._is_drawn = False

    def __call__(self, job: Any) -> None:
        known, self._job = self._job, job
        if job.finished:
            return
        if known is None and is_of_broker(job):
            say(f"started bulk operation {job.operation}")
        if job.done == (0 if known is None else known.done):
            return
        text = f"{self._verb} {job.done:,} so far"
        if self._is_live:
            echo(f"\r{text}", nl=False, err=True, is_drawn=True)
            self._is_drawn = True
        else:
            say(text)

    def __enter__(self) -> _JobProgress:
        return self

    def __exit__(self, kind: type[BaseException] | None, _error: object, _trace: object) -> None:
        if self._is_drawn:
            say("")
        if kind is KeyboardInterrupt:
            say(self._left())
            raise typer.Exit(INTERRUPTED)

    def _left(self) -> str:
        job = self._job
        if job is None:
            return (
                "interrupted before a broker responded, so the bulk operation may or may not have started. It is safe "
                "to run the command again"
            )
        done = f"{job.done:,} {self._verb} so far"
        if is_of_broker(job):
            return (
                f"stopped waiting, but the bulk operation continues ({done}). To stop it, run `tq jobs stop "
                f"{job.operation}`"
            )
        if job.verb == "cancel":
            return f"interrupted with at least {done}. Run the command again to cancel the remaining tasks"
        return f"stopped waiting, but the bulk operation continues ({done})"


def is_of_broker(job: Any) -> bool:
    """It is listed there. Older ones do part of the work, or leave it to the client."""
    return job.started_at is not None


def tasks(count: int) -> str:
    return f"{count:,} task{'' if count == 1 else 's'}"
