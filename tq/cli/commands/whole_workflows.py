"""The ``--workflow`` option of ``tq cancel`` and ``tq retry``."""

from collections.abc import Callable
from typing import Any, Final, Literal

import typer

from tq.cli.base import EXIT_FAILED, CliEnv, Format
from tq.cli.commands.tasks import LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS
from tq.cli.console import print_message
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.changes import print_rejection, print_result_rows
from tq.cli.output.task_details import format_members
from tq.client.whole_workflows import find_workflow, get_root_id
from tq.errors import InvalidState, NotFound, TqError, WaitTimeout
from tq.util.quantities import pluralize
lazy from tq.client.models import Changed
lazy from tq.client.operations.workflows import WorkflowInfo
lazy from tq.client.sync_client import Client

POLL_S: Final = 0.2


def check_selection(
    ids: list[str] | None, task_filter: filters.FilterOptions, limit: int | None, as_of: str | None
) -> list[str]:
    """Return the IDs that were passed with ``--workflow``. Raises ``BadParameter`` for any other selection."""
    if not ids or task_filter != filters.NO_FILTER or limit is not None or as_of is not None:
        raise typer.BadParameter(
            "this option requires the ID of a workflow or of one of its tasks, and cannot be combined with filter "
            "options, --limit or --as-of",
            param_hint="--workflow",
        )
    return ids


class WorkflowCommand:
    """One run of ``tq cancel --workflow`` or ``tq retry --workflow``."""

    def __init__(self, env: CliEnv, output: Format, client: Client, ids: list[str]) -> None:
        """Look up all workflows first, so that a missing permission ends the command before it changes anything."""
        self._env, self._output, self._client = env, output, client
        self._ids = filters.resolve_ids(client, ids)
        self._workflows: dict[str, WorkflowInfo] = {}
        self._roots: dict[str, str] = {}
        self._lookup_errors: dict[str, TqError] = {}
        for id in self._ids:
            try:
                workflow = find_workflow(client, id)
            except (NotFound, InvalidState) as error:
                self._lookup_errors[id] = error
                continue
            self._roots[id] = get_root_id(workflow)
            self._workflows[self._roots[id]] = workflow
        self._outcomes: dict[str, str | TqError] = {}

    def preview(self, action: Literal["cancel", "retry"]) -> None:
        """Print the steps and error handlers of each workflow. Exits with code 1 if an ID selects no workflow."""
        rows = [
            {**render.to_json(part), "workflow": root}
            for root, workflow in self._workflows.items()
            for part in (*workflow.steps, *workflow.error_handlers)
        ]
        render.print_rows(self._env, self._output, rows, LIST_PIPE_COLUMNS, LIST_TERMINAL_COLUMNS)
        for root, workflow in self._workflows.items():
            tasks = format_members({**workflow.progress.members, "total": workflow.progress.total})
            print_message(f"the {action} would apply to workflow {root} and its tasks ({tasks})")
        if action == "retry" and self._workflows:
            print_message("the retry keeps each `not_before`, but can skip a `delay`. To start later, pass --delay")
        for id, error in self._lookup_errors.items():
            print_rejection(id, error.message)
        print_message("dry run: nothing was changed")
        if self._lookup_errors:
            raise typer.Exit(EXIT_FAILED)

    def cancel(self, grace_s: float | None, wait_s: float | None) -> None:
        self._apply(lambda root: self._client.cancel_workflow(root, grace=grace_s))
        if wait_s is not None:
            for root, outcome in self._outcomes.items():
                if isinstance(outcome, str):
                    self._outcomes[root] = self._wait_until_stopped(root, wait_s)
        self._print_outcomes()

    def retry(self, delay_s: float) -> None:
        self._apply(lambda root: self._client.retry_workflow(root, delay=delay_s))
        self._print_outcomes()

    def _apply(self, change: Callable[[str], str]) -> None:
        """Change each workflow once, even if several of the IDs belong to it."""
        for root in self._workflows:
            try:
                self._outcomes[root] = change(root)
            except (NotFound, InvalidState) as error:
                self._outcomes[root] = error

    def _wait_until_stopped(self, root: str, wait_s: float) -> str:
        """Return the workflow's final state. Its last step can be cancelled while the earlier ones are stopping."""
        deadline = self._env.now() + wait_s
        state = self._client.wait(root, wait_s).state
        while running_count := self._client.workflow(root).progress.members["running"]:
            if self._env.now() >= deadline:
                raise WaitTimeout(
                    f"workflow {root} still has {pluralize(running_count, 'running task')} after {wait_s:g} s. A "
                    "cancelled task may use its grace period, and a task that another caller shares continues"
                )
            self._env.sleep(POLL_S)
        return state

    def _print_outcomes(self) -> None:
        print_result_rows(self._env, self._output, list(map(self._build_row, self._ids)), ("id", "workflow", "state"))

    def _build_row(self, id: str) -> dict[str, Any]:

        outcome = self._lookup_errors.get(id) or self._outcomes[self._roots[id]]
        row = render.to_json(Changed(id, outcome) if isinstance(outcome, str) else Changed(id, None, outcome))
        return {"id": id, "workflow": self._roots.get(id), "state": row["state"], "error": row["error"]}
