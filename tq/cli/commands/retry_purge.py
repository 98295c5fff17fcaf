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
    DEFAULT_OPTIONS,
    EXIT_INTERRUPTED,
    CliEnv,
    CommonOptions,
    DryRun,
    Format,
    Yes,
    confirm,
    connect,
    fail,
    get_env,
    reports_errors,
)
from tq.cli.commands.tasks import LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS
from tq.cli.console import echo, print_message
from tq.cli.options import filters
from tq.cli.options.filters import NO_FILTER, FilterOptions, with_filter_options
from tq.cli.output import render
from tq.cli.output.changes import print_results
from tq.errors import NotFound, PermissionDenied, TqError
from tq.model.enums import PURGED

PAST_TENSE = {"retry": "retried", "purge": "purged", "cancel": "cancelled"}
MEMBERS_PAGE_SIZE = 1_000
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
@with_filter_options
def retry(
    context: typer.Context,
    ids: filters.OptionalIds = None,
    given: FilterOptions = NO_FILTER,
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
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Retry dead, cancelled, expired or skipped tasks.

    Select the tasks by ID or with filter options. A retried task keeps its ID. To run a finished task as a new task,
    use tq run-again.

    Example: tq retry --state dead --queue mail --ended-since 2h --dry-run
    """
    delay_s = times.parse_duration("--delay", delay) or 0.0
    if alone and not ids:
        raise typer.BadParameter(
            "this option requires task IDs and cannot be used with filter options", param_hint="--alone"
        )
    more = {"alone": True} if alone else {}
    with connect(context, common) as client:
        BulkCommand(context, common.output, client, "retry", delay=delay_s, **more).run(
            ids, given, limit, as_of, dry_run, yes
        )


@reports_errors
@with_filter_options
def purge(
    context: typer.Context,
    ids: filters.OptionalIds = None,
    given: FilterOptions = NO_FILTER,
    limit: filters.Limit = None,
    as_of: AsOf = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Permanently delete finished tasks, including their payloads and results.

    Select the tasks by ID or with filter options. You cannot undo a purge.

    Example: tq purge --state completed --older-than 1h --dry-run
    """
    with connect(context, common) as client:
        BulkCommand(context, common.output, client, "purge").run(ids, given, limit, as_of, dry_run, yes)


class BulkCommand:
    """A change of many tasks, and what is told of it."""

    task_adjective = "finished"
    """The tasks that it may touch, in a word."""

    def __init__(self, context: typer.Context, output: Format, client: Any, verb: str, **more: Any) -> None:
        """verb: "retry" or "purge", as the client has it too. more: what it takes beside the tasks."""
        self.context = context
        self.env = get_env(context)
        self.output = output
        self.client = client
        self.action = verb
        self.action_options = more

    def run(
        self,
        ids: list[str] | None,
        given: FilterOptions,
        limit: int | None,
        as_of: str | None,
        dry_run: bool,
        yes: bool,
    ) -> None:
        """By ids, or all of a filter: whichever was given."""
        if as_of is not None and (ids or dry_run):
            raise typer.BadParameter(
                f"this option cannot be combined with {'task IDs' if ids else '--dry-run'}", param_hint="--as-of"
            )
        if ids:
            filters.reject_filter(given, limit)
            self._run_for_ids(filters.resolve_ids(self.client, ids), dry_run, yes)
        else:
            filters.require_filter(given)
            self.run_for_filter(given, limit, times.parse_past_time("--as-of", as_of, self.env.now()), dry_run, yes)

    def _run_for_ids(self, ids: list[str], dry_run: bool, yes: bool) -> None:
        if dry_run:
            self.preview_ids(ids)
            return
        if self.action == "purge" and not yes:
            confirm(self.context, yes, f"Purge {self._describe(ids)}?")
        self.apply_to_ids(ids)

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
                return f"{format_task_count(len(ids))} or groups, including all members of each group"
        others = [format_task_count(len(ids) - len(groups))] if len(ids) > len(groups) else []
        return " and ".join([*others, *([_describe_groups(self.client, groups)] if groups else [])])

    def apply_to_ids(self, ids: list[str]) -> None:
        """Do it to each of these, and say what became of them."""
        verb = getattr(self.client, f"{self.action}_many")
        print_results(self.env, self.output, verb(ids, **self.action_options))

    def run_for_filter(
        self, given: FilterOptions, limit: int | None, as_of: float | None, dry_run: bool, yes: bool
    ) -> None:
        fields = given.to_client_arguments(self.env)
        if dry_run:
            self._preview_filter(given, fields, limit)
            return
        seen_at = self._confirm(given, fields, limit, yes)
        as_of = seen_at if as_of is None else as_of
        if as_of is not None:
            fields["as_of"] = as_of
        verb = getattr(self.client, f"{self.action}_where")
        with _JobProgress(PAST_TENSE[self.action], self.env) as tell:
            job = verb(limit=limit, progress=tell, **self.action_options, **fields)
        self.print_outcome(given, job)

    def preview_ids(self, ids: list[str]) -> None:
        """What a change by ids would touch."""
        rows, groups = [], []
        for id in ids:
            try:
                info = self.client.get(id, parts=0)
            except TqError as error:
                rows.append({"id": id, "state": error.message})
                continue
            rows.append(render.to_json(info))
            if info.members is not None:
                groups.append(id)
        render.print_rows(self.env, self.output, rows, LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS)
        if groups:
            print_message(f"the {self.action} would apply to {_describe_groups(self.client, groups)}")
        print_message("dry run: nothing was changed")

    def _preview_filter(self, given: FilterOptions, fields: dict[str, Any], limit: int | None) -> None:
        """What a change by filter would touch: count it, show the first."""
        found = self.client.dry_run(self.action, limit=limit, **fields)
        shown = [render.to_json(info) for info in found.first]
        if self.output is not Format.TABLE:
            told = {"would": self.action, "count": found.count, "undos": found.undos, "first": shown}
            render.print_document({**told, "at_least": found.at_least, "as_of": found.as_of}, self.output)
        elif shown:
            render.print_rows(self.env, self.output, shown, LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS)
        more = f", of which the first {len(shown)} are shown" if found.count > len(shown) else ""
        print_message(
            f"would {self.action} {_describe_matches(found)}{more}{_describe_compensations(found)}. Dry run: nothing was changed"
        )
        if found.count == 0:
            filters.warn_unknown_names(self.client, given.queue, given.type)
        elif found.as_of is not None:
            print_message(
                f"to exclude tasks that are newer than this preview, add --as-of {times.format_timestamp(found.as_of)}"
            )

    def _confirm(self, given: FilterOptions, fields: dict[str, Any], limit: int | None, yes: bool) -> float | None:
        """Whether it may be done; of how many tasks, if somebody is there to read it.
        Returns as of when these were counted."""
        if yes or not self.env.is_interactive():
            confirm(self.context, yes, f"{self.action.capitalize()} all {self.task_adjective} tasks with {given}?")
            return None
        found = self.client.dry_run(self.action, limit=limit, **fields)
        if found.count == 0:
            print_message(f"no task with {given} can be {PAST_TENSE[self.action]}")
            self._suggest_run_again()
            filters.warn_unknown_names(self.client, given.queue, given.type)
            raise typer.Exit
        many = f"the first {limit:,} tasks" if found.count == limit else _describe_matches(found)
        confirm(self.context, yes, f"{self.action.capitalize()} {many} with {given}{_describe_compensations(found)}?")
        as_of: float | None = found.as_of
        return as_of

    def print_outcome(self, given: FilterOptions, job: Any) -> None:
        if self.output is Format.TABLE:
            echo(self.format_summary(job))
        else:
            render.print_document(self.job_to_json(job), self.output)
        if job.failed and job.stopped_by is None:
            print_message(
                f"skipped {format_task_count(job.failed)} that cannot be {PAST_TENSE[self.action]}. Run `tq explain ID` to see why"
            )
            self._suggest_run_again()
        elif job.done == 0:
            filters.warn_unknown_names(self.client, given.queue, given.type)
        if job.stopped_by is not None:
            fail(f"the bulk operation was stopped by {job.stopped_by}. The remaining tasks are unchanged")

    def _suggest_run_again(self) -> None:
        if self.action == "retry":
            print_message(
                "a task whose steps were compensated cannot be retried. Use `tq run-again ID` to run it as a new task"
            )

    def format_summary(self, job: Any) -> str:
        return f"{PAST_TENSE[self.action]} {format_task_count(job.done)}"

    def job_to_json(self, job: Any) -> Any:
        return render.to_json(job)


def _describe_groups(client: Any, groups: list[str]) -> str:
    """Describe groups by the number of tasks in them, including the tasks of nested groups."""
    count = sum(1 for _ in islice(_iter_member_ids(client, groups, set()), MEMBERS_COUNTED_MAX))
    many = f"{'at least ' if count == MEMBERS_COUNTED_MAX else ''}{count:,} member task{'' if count == 1 else 's'}"
    return f"{len(groups):,} group{'' if len(groups) == 1 else 's'} with {many}"


def _iter_member_ids(client: Any, groups: list[str], seen: set[str]) -> Iterator[str]:
    for group in groups:
        cursor = None
        while True:
            page = client.group_members(group, parts=0, limit=MEMBERS_PAGE_SIZE, cursor=cursor)
            for info in page.tasks:
                if info.id not in seen and info.state != PURGED:
                    seen.add(info.id)
                    yield from [info.id] if info.members is None else _iter_member_ids(client, [info.id], seen)
            cursor = page.cursor
            if cursor is None:
                break


def _describe_compensations(found: Any) -> str:
    return f", and submit {format_task_count(found.undos)} to compensate their steps" if found.undos else ""


def _describe_matches(found: Any) -> str:
    return f"{'at least ' if found.at_least else ''}{format_task_count(found.count)}"


class _JobProgress:
    """Which job it is, and how far it is when there is something new to tell: on standard error, on a terminal always
    on one line. Left by Ctrl-C, the job goes on."""

    def __init__(self, verb: str, world: CliEnv) -> None:
        self._past_tense = verb
        self._job: Any = None  # nothing was answered yet
        self._can_overwrite = world.is_interactive() and world.is_terminal()
        self._is_drawn = False

    def __call__(self, job: Any) -> None:
        known, self._job = self._job, job
        if job.finished:
            return
        if known is None and is_tracked_by_broker(job):
            print_message(f"started bulk operation {job.operation}")
        if job.done == (0 if known is None else known.done):
            return
        text = f"{self._past_tense} {job.done:,} so far"
        if self._can_overwrite:
            echo(f"\r{text}", nl=False, err=True, raw=True)
            self._is_drawn = True
        else:
            print_message(text)

    def __enter__(self) -> _JobProgress:
        return self

    def __exit__(self, kind: type[BaseException] | None, _error: object, _trace: object) -> None:
        if self._is_drawn:
            print_message("")
        if kind is KeyboardInterrupt:
            print_message(self._describe_interruption())
            raise typer.Exit(EXIT_INTERRUPTED)

    def _describe_interruption(self) -> str:
        job = self._job
        if job is None:
            return (
                "interrupted before a broker responded, so the bulk operation may or may not have started. It is safe "
                "to run the command again"
            )
        done = f"{job.done:,} {self._past_tense} so far"
        if is_tracked_by_broker(job):
            return (
                f"stopped waiting, but the bulk operation continues ({done}). To stop it, run `tq jobs stop "
                f"{job.operation}`"
            )
        if job.verb == "cancel":
            return f"interrupted with at least {done}. Run the command again to cancel the remaining tasks"
        return f"stopped waiting, but the bulk operation continues ({done})"


def is_tracked_by_broker(job: Any) -> bool:
    """It is listed there. Older ones do part of the work, or leave it to the client."""
    return job.started_at is not None


def format_task_count(count: int) -> str:
    return f"{count:,} task{'' if count == 1 else 's'}"
