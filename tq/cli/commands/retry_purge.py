"""``tq retry`` and ``tq purge``, and the bulk command logic that they share with ``tq cancel``.

With a filter, the broker does the work as a background bulk operation, and the command waits and shows its progress.
Before that, the command counts the matching tasks and asks for confirmation. The operation then leaves out tasks that
are newer than that count.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Annotated, Any, Literal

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
)
from tq.cli.commands.tasks import LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS
from tq.cli.console import echo, print_message
from tq.cli.options import filters
from tq.cli.options.filters import NO_FILTER, FilterOptions, with_filter_options
from tq.cli.output import render
from tq.cli.output.changes import print_results
from tq.errors import NotFound, PermissionDenied, TqError
from tq.model.enums import PURGED
from tq.util.quantities import pluralize
lazy from tq.cli.commands.whole_workflows import WorkflowCommand, check_selection
lazy from tq.cli.workflow_notes import suggest_owner_retries
lazy from tq.client.models import Job
lazy from tq.client.sync_client import Client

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


@with_filter_options
def retry(
    context: typer.Context,
    ids: filters.OptionalIds = None,
    task_filter: FilterOptions = NO_FILTER,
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
    out_of_order: Annotated[
        bool,
        typer.Option(
            "--out-of-order",
            help="Also retry tasks that a later task with their order key has overtaken. They run last, and can "
            "overwrite newer data.",
        ),
    ] = False,
    workflow: Annotated[
        bool,
        typer.Option(
            "--workflow",
            help="Resume the whole workflow of each ID, without repeating its completed tasks. Pass the ID of the "
            "workflow, of any step or member, or of a task that returns it.",
        ),
    ] = False,
    as_of: AsOf = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Retry dead, cancelled, expired or skipped tasks.

    Select the tasks by ID or with filter options. A filter selects cancelled tasks only with --state cancelled. A
    retried task keeps its ID. To run a finished task as a new task, use tq run-again.

    With --state scheduled, the tasks that are waiting for their next attempt run now, as after an outage. They keep
    their attempt count. Delayed, sleeping and snoozed tasks are not changed.

    Example: tq retry --state scheduled --error ConnectionError

    Example: tq retry --state dead --queue mail --ended-since 2h --dry-run

    Example: tq retry --workflow 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90
    """
    delay_s = times.parse_duration("--delay", delay) or 0.0
    if workflow:
        if alone or out_of_order:
            option = "--alone" if alone else "--out-of-order"
            raise typer.BadParameter("this option cannot be combined with --workflow", param_hint=option)
        ids = check_selection(ids, task_filter, limit, as_of)
        with connect(context, common) as client:
            command = WorkflowCommand(get_env(context), common.output, client, ids)
            if dry_run:
                command.preview("retry")
            else:
                command.retry(delay_s)
        return
    if alone and not ids:
        raise typer.BadParameter(
            "this option requires task IDs and cannot be used with filter options", param_hint="--alone"
        )
    action_options = {name: True for name, is_set in (("alone", alone), ("out_of_order", out_of_order)) if is_set}
    with connect(context, common) as client:
        BulkCommand(context, common.output, client, "retry", delay=delay_s, **action_options).run(
            ids, task_filter, limit, as_of, dry_run, yes
        )


@with_filter_options
def purge(
    context: typer.Context,
    ids: filters.OptionalIds = None,
    task_filter: FilterOptions = NO_FILTER,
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
        BulkCommand(context, common.output, client, "purge").run(ids, task_filter, limit, as_of, dry_run, yes)


class BulkCommand:
    """One run of ``tq retry``, ``tq purge`` or ``tq cancel``, on tasks selected by ID or by filter.

    It handles the preview, the confirmation and the summary.
    """

    task_adjective = "finished"
    """Describes the tasks that the action applies to, for the confirmation prompt."""
    _only_ends_backoffs = False

    def __init__(
        self,
        context: typer.Context,
        output: Format,
        client: Client,
        action: Literal["retry", "purge", "cancel"],
        **action_options: Any,
    ) -> None:
        self.context = context
        self.env = get_env(context)
        self.output = output
        self.client = client
        self.action = action
        self.action_options = action_options
        self._preview = (
            partial(client.dry_run, out_of_order=True) if "out_of_order" in action_options else client.dry_run
        )
        methods: dict[str, tuple[Callable[..., Any], Callable[..., Job]]] = {
            "retry": (client.retry_many, client.retry_where),
            "purge": (client.purge_many, client.purge_where),
            "cancel": (client.cancel_many, client.cancel_where),
        }
        self._apply_many, self._apply_where = methods[action]

    def run(
        self,
        ids: list[str] | None,
        task_filter: FilterOptions,
        limit: int | None,
        as_of: str | None,
        dry_run: bool,
        yes: bool,
    ) -> None:
        """Apply the action to ``ids`` if there are any, and otherwise to the tasks that match the filter.

        ``limit`` caps the number of matching tasks, and ``as_of`` excludes those that are newer than that time. ``yes``
        skips the confirmation prompt.
        """
        if as_of is not None and (ids or dry_run):
            raise typer.BadParameter(
                f"this option cannot be combined with {'task IDs' if ids else '--dry-run'}", param_hint="--as-of"
            )
        if ids:
            filters.reject_filter(task_filter, limit)
            self._run_for_ids(filters.resolve_ids(self.client, ids), dry_run, yes)
        else:
            filters.require_filter(task_filter)
            self.run_for_filter(
                task_filter, limit, times.parse_past_time("--as-of", as_of, self.env.now()), dry_run, yes
            )

    def _run_for_ids(self, ids: list[str], dry_run: bool, yes: bool) -> None:
        if dry_run:
            self.preview_ids(ids)
            return
        if self.action == "purge" and not yes:
            confirm(self.context, yes, f"Purge {self._describe(ids)}?")
        self.apply_to_ids(ids)

    def _describe(self, ids: list[str]) -> str:
        """Describe the selection for a confirmation prompt, as in ``2 tasks and 1 group with 40 member tasks``."""
        groups = []
        for id in ids:
            try:
                # Only a group has members. `parts=0` omits large data such as the payload and the result.
                if self.client.get(id, parts=0).members is not None:
                    groups.append(id)
            except NotFound:
                continue  # The change itself reports unknown ids.
            except PermissionDenied:  # The API key may change tasks, but not read them.
                return f"{format_task_count(len(ids))} or groups, including all members of each group"
        plain_tasks = [format_task_count(len(ids) - len(groups))] if len(ids) > len(groups) else []
        return " and ".join([*plain_tasks, *([_describe_groups(self.client, groups)] if groups else [])])

    def apply_to_ids(self, ids: list[str]) -> None:
        """Apply the action to each ID and print the resulting states."""
        changes = self._apply_many(ids, **self.action_options)
        try:
            print_results(self.env, self.output, changes)
        finally:  # One rejected ID ends the command, but the other tasks were changed.
            if self.action == "retry" and not self.action_options.get("alone"):
                for note in suggest_owner_retries(self.client, [each.id for each in changes if each.error is None]):
                    print_message(note)

    def run_for_filter(
        self, task_filter: FilterOptions, limit: int | None, as_of: float | None, dry_run: bool, yes: bool
    ) -> None:
        """Apply the command's action (retry, purge or cancel) to all tasks that match a filter.

        A dry run only shows the matching tasks. Otherwise, this method asks for confirmation, starts a bulk operation
        on the broker, and waits for it to finish.

        Tasks that are newer than the time ``as_of`` are left out. If the confirmation prompt showed a task count,
        ``as_of`` defaults to the time of that count, so that later tasks are not affected.
        """
        filter_arguments = task_filter.to_client_arguments(self.env)
        if self.action == "retry" and set(task_filter.state or ()) == {"scheduled"}:
            self._only_ends_backoffs, self.task_adjective = True, "failing"
        if dry_run:
            self._preview_filter(task_filter, filter_arguments, limit)
            return
        counted_at = self._confirm(task_filter, filter_arguments, limit, yes)
        as_of = counted_at if as_of is None else as_of
        if as_of is not None:
            filter_arguments["as_of"] = as_of
        with _JobProgress(PAST_TENSE[self.action], self.env) as progress:
            job = self._apply_where(limit=limit, progress=progress, **self.action_options, **filter_arguments)
        self.print_outcome(task_filter, job)

    def preview_ids(self, ids: list[str]) -> None:
        """Print the tasks that the action would apply to, without changing them."""
        rows, groups = [], []
        for id in ids:
            try:
                # `parts=0` omits large data such as the payload and the result.
                info = self.client.get(id, parts=0)
            except TqError as error:
                rows.append({"id": id, "state": error.message})
                continue
            rows.append(render.to_json(info))
            # Only a group has members.
            if info.members is not None:
                groups.append(id)
        render.print_rows(self.env, self.output, rows, LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS)
        if groups:
            print_message(f"the {self.action} would apply to {_describe_groups(self.client, groups)}")
        print_message("dry run: nothing was changed")

    def _preview_filter(self, task_filter: FilterOptions, fields: dict[str, Any], limit: int | None) -> None:
        """Count the tasks that match the filter and print the first few, without changing them."""
        preview = self._preview(self.action, limit=limit, **fields)
        rows = [render.to_json(info) for info in preview.first]
        if self.output is not Format.TABLE:
            document = {"would": self.action, "count": preview.count, "undos": preview.undos, "first": rows}
            render.print_document({**document, "at_least": preview.at_least, "as_of": preview.as_of}, self.output)
        elif rows:
            render.print_rows(self.env, self.output, rows, LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS)
        truncation_note = f", of which the first {len(rows)} are shown" if preview.count > len(rows) else ""
        print_message(
            f"would {self.action} {_describe_matches(preview)}{truncation_note}{_describe_compensations(preview)}. "
            "Dry run: nothing was changed"
        )
        if preview.count == 0:
            filters.warn_unknown_names(self.client, task_filter.queue, task_filter.type)
            return
        self._warn_about_start_times()
        if preview.as_of is not None:
            print_message(
                "to exclude tasks that are newer than this preview, add --as-of "
                f"{times.format_timestamp(preview.as_of)}"
            )

    def _confirm(
        self, task_filter: FilterOptions, fields: dict[str, Any], limit: int | None, yes: bool
    ) -> float | None:
        """Ask the user to confirm a bulk operation, and exit if the user declines or no task matches.

        In an interactive session without ``--yes``, the matching tasks are counted first so that the prompt can show
        their number. Return the time of that count, or None if the tasks were not counted.
        """
        if yes or not self.env.is_interactive():
            confirm(
                self.context, yes, f"{self.action.capitalize()} all {self.task_adjective} tasks with {task_filter}?"
            )
            return None
        preview = self._preview(self.action, limit=limit, **fields)
        if preview.count == 0:
            print_message(f"no task with {task_filter} can be {PAST_TENSE[self.action]}")
            self._explain_skipped()
            filters.warn_unknown_names(self.client, task_filter.queue, task_filter.type)
            raise typer.Exit
        self._warn_about_start_times()
        description = f"the first {limit:,} tasks" if preview.count == limit else _describe_matches(preview)
        confirm(
            self.context,
            yes,
            f"{self.action.capitalize()} {description} with {task_filter}{_describe_compensations(preview)}?",
        )
        as_of: float | None = preview.as_of
        return as_of

    def print_outcome(self, task_filter: FilterOptions, job: Any) -> None:
        """Print how many tasks a finished bulk operation changed, with hints if it skipped some or changed none.

        Exit with an error if somebody stopped the operation.
        """
        if self.output is Format.TABLE:
            echo(self.format_summary(job))
        else:
            render.print_document(render.to_json(job), self.output)
        if job.failed and job.stopped_by is None:
            print_message(
                f"skipped {format_task_count(job.failed)} that cannot be {PAST_TENSE[self.action]}. Run `tq explain "
                "ID` to see why"
            )
            self._explain_skipped()
        elif job.done == 0:
            filters.warn_unknown_names(self.client, task_filter.queue, task_filter.type)
        if job.stopped_by is not None:
            fail(f"the bulk operation was stopped by {job.stopped_by}. The remaining tasks are unchanged")

    def _warn_about_start_times(self) -> None:
        if self.action == "retry" and not self._only_ends_backoffs:
            print_message(
                "a retry by filter ignores each task's `delay` and `not_before`. To start later, pass --delay"
            )

    def _explain_skipped(self) -> None:
        if self._only_ends_backoffs:
            print_message("a retry of scheduled tasks applies only to those that are waiting after a failed attempt")
        elif self.action == "retry":
            print_message(
                "a bulk retry skips a task whose steps were compensated, and a child that its parent has compensated. "
                "Without --out-of-order, it also skips a task that a later one with its order key has overtaken, "
                "because that retry could overwrite newer data"
            )

    def format_summary(self, job: Any) -> str:
        spared = f", spared {format_task_count(job.spared)} (dead cleanups)" if job.spared else ""
        return f"{PAST_TENSE[self.action]} {format_task_count(job.done)}{spared}"


def _describe_groups(client: Client, groups: list[str]) -> str:
    """Describe groups by the number of tasks in them, including the tasks of nested groups."""
    count = sum(1 for _ in islice(_iter_member_ids(client, groups, set()), MEMBERS_COUNTED_MAX))
    members = f"{'at least ' if count == MEMBERS_COUNTED_MAX else ''}{pluralize(count, 'member task')}"
    return f"{pluralize(len(groups), 'group')} with {members}"


def _iter_member_ids(client: Client, groups: list[str], seen: set[str]) -> Iterator[str]:
    """Yield the IDs of the tasks in ``groups``, including the tasks in nested groups. Purged tasks are skipped.

    ``seen`` collects the visited IDs, so that a task in several groups is yielded only once.
    """
    for group in groups:
        cursor = None
        while True:
            page = client.group_members(group, parts=0, limit=MEMBERS_PAGE_SIZE, cursor=cursor)
            for info in page.tasks:
                if info.id not in seen and info.state != PURGED:
                    seen.add(info.id)
                    # An item that has members of its own is a nested group.
                    yield from [info.id] if info.members is None else _iter_member_ids(client, [info.id], seen)
            cursor = page.cursor
            if cursor is None:
                break


def _describe_compensations(preview: Any) -> str:
    """Return a clause about the compensation (saga) tasks that a cancellation would submit, or an empty string."""
    return f", and submit {format_task_count(preview.undos)} to compensate their steps" if preview.undos else ""


def _describe_matches(preview: Any) -> str:
    """Describe how many tasks a dry run has matched. If it stopped counting early, the number is a lower bound."""
    return f"{'at least ' if preview.at_least else ''}{format_task_count(preview.count)}"


class _JobProgress:
    """Reports a bulk operation's ID and progress on standard error, overwriting one line on a terminal.

    As a context manager, it turns Ctrl-C into a message that explains whether the operation continues.
    """

    def __init__(self, past_tense: str, env: CliEnv) -> None:
        self._past_tense = past_tense
        self._job: Any = None  # None until the broker first responds.
        self._can_overwrite = env.is_interactive() and env.is_terminal()
        # Whether the terminal shows a progress line that still needs its newline.
        self._is_drawn = False

    def __call__(self, job: Any) -> None:
        """Print the operation's ID on the first call, and then the number of changed tasks whenever it differs."""
        previous, self._job = self._job, job
        if job.finished:
            return
        if previous is None:
            print_message(f"started bulk operation {job.operation}")
        if job.done == (0 if previous is None else previous.done):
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
        """End the progress line if there is one. After Ctrl-C, report whether the operation continues, and exit."""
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
        return (
            f"stopped waiting, but the bulk operation continues ({done}). To stop it, run `tq jobs stop "
            f"{job.operation}`"
        )


def format_task_count(count: int) -> str:
    return pluralize(count, "task")
