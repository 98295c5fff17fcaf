"""The web UI's request handlers: one for each page, and one that serves most buttons.

A page handler queries the brokers with the visitor's API key and renders HTML. A script in the page requests it again
every two seconds. A button is an HTML form that names an API operation, so it works without JavaScript and has exactly
the permissions of the key.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, TypeVar, cast
from urllib.parse import quote, unquote, urlencode, urlsplit

import attrs
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import Route

from tq import limits
from tq.auth import api_keys
from tq.auth.permissions import ALL, ROLES, from_names, names_of
from tq.client import celery_tasks
from tq.client.filters import Filters
from tq.client.models import History, Job, QueueInfo, TaskInfo
from tq.client.operations.api_keys import Change, Visitor
from tq.client.operations.durable_tasks import Resolved
from tq.client.specs import CONTENT_TYPE_DEFAULT, Retry, TaskSpec
from tq.errors import NotFound, PermissionDenied, TqError, Unauthenticated, Unsupported, WrongHost, check_leak
from tq.model.enums import RUN_AGAIN_HEADER, RUN_HEADER
from tq.model.explain_facts import ExplainFacts
from tq.model.status import ClusterStatus
from tq.model.task_spec import JSON
from tq.observability.diagnostics import build_group_filter, list_problems
from tq.observability.node_diagnostics import Problem, list_newcomers
from tq.system import RealRandom
from tq.util.quantities import pluralize
from tq.util.redact import mask_secrets
from tq.web.api import crons, jobs, queues, steps, tasks
from tq.web.api.http import HttpApi, read_form
from tq.web.api.idempotency import deduplicate_form
from tq.web.api.responses import loads
from tq.web.api.routes import API_PREFIX, OPERATIONS_BY_NAME
from tq.web.api.schemas import Number
from tq.web.overview import LEADER_TIMEOUT_S, fetch_or_none, fetch_overview, gather
from tq.web.request_context import RequestContext
from tq.web.ui import activity, durable_page, group_page, promise_form, selection, task_list
from tq.web.ui.health_summary import (
    DATA_IS_SAFE,
    OUTAGES,
    capitalize_first,
    compute_metrics,
    describe_fault_tolerance,
    select_top_problems,
    summarize_health,
)
from tq.web.ui.render import Renderer, build_cli_command, strip_state
from tq.web.ui.suggestions import suggest_actions, suggest_first_submission
from tq.web.ui.truncate import LINE_END, to_editable_text

PAGE_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    ),
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
NAV: Final = (
    ("/", "Overview"),
    ("/queues", "Queues"),
    ("/tasks", "Tasks"),
    ("/durable", "Durable tasks"),
    ("/failures", "Failures"),
    ("/crons", "Schedules"),
    ("/workers", "Workers"),
    ("/cluster", "Cluster"),
    ("/keys", "API keys"),
    ("/audit", "Audit log"),
)
ADMIN_PATHS: Final = ("/keys", "/audit")
TASKS_SHOWN: Final = 50
LIST_KEYS_TIMEOUT_S: Final = 5
"""How long the API keys page waits for the leader. The page has nothing to show without the leader's response."""
QUEUES_SHOWN: Final = 100
ROWS_SHOWN: Final = 100
RUNNING_SCANNED_MAX: Final = 500
"""How many running tasks are examined to find each worker's longest-running task."""
CHANGES_SHOWN: Final = 5
PROBLEMS_SHOWN: Final = 3
"""How many problems the overview lists before it folds the rest, so that the chart starts on the first screen."""
FORM_TOKEN_FIELD: Final = "once"
"""A hidden form field with a new value each time a page is rendered. It lets the brokers ignore a double click."""
FLASH_COOKIE: Final = "tq_said"
"""The cookie that passes the outcome of an action to the next page. ``FLASH_ERROR_PREFIX`` marks an error."""
FLASH_ERROR_PREFIX: Final = "!"
FLASH_BYTES_MAX: Final = 600
"""The longest flash message. nginx accepts 4 KiB of headers, and percent-encoding can triple the size."""
SEE_OTHER: Final = 303
STATIC_HEADERS: Final = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
BULK_ACTIONS: Final = {
    "retry_tasks": ("Retry", selection.RETRY.effect),
    "cancel_tasks": ("Cancel", selection.CANCEL.effect),
    "purge_tasks": (
        "Delete",
        "The tasks will be deleted with their payloads, results and attempts. This cannot be undone.",
    ),
}
"""The verb and the description of the effect that the confirmation page shows for each bulk operation."""
ERROR_TITLES: Final = {
    "UNAVAILABLE": "The cluster is unavailable",
    "NOT_FOUND": "Not found",
    "PERMISSION_DENIED": "Permission denied",
}


@attrs.frozen
class PageRequest:
    """A request to the web UI, with the visitor's identity and broker client."""

    request: Request
    context: RequestContext
    visitor: Visitor
    credential: str | None


T = TypeVar("T")
PageHandler = Callable[[PageRequest], Awaitable[Response]]


class Pages:
    """The handlers of all pages and forms of the web UI."""

    def __init__(self, api: HttpApi, renderer: Renderer) -> None:
        self._api = api
        self._renderer = renderer
        self._home_path = f"{renderer.root}/"
        self._cluster_name = ""  # Empty until a page has fetched the cluster status.

    def build_routes(self) -> list[Route]:
        routes = [Route("/static/{name}", self._serve_static)]
        get_handlers: dict[str, PageHandler] = {
            "/": self._show_overview,
            "/queues": self._show_queues,
            "/queues/{name}": self._show_queue,
            "/tasks": self._show_tasks,
            "/tasks/{id}": self._show_task,
            "/durable": self._show_durable_tasks,
            "/groups/{id}": self._show_group,
            "/jobs": self._show_jobs,
            "/jobs/{id}": self._show_job,
            "/bulk/{operation}": self._preview_bulk_action,
            "/selected/{action}": self._preview_selection,
            "/completions": self._list_completions,
            "/failures": self._show_failures,
            "/crons": self._show_schedules,
            "/workers": self._show_workers,
            "/cluster": self._show_cluster,
            "/keys": self._show_keys,
            "/audit": self._show_audit_log,
            "/search": self._search,
        }
        post_handlers: dict[str, PageHandler] = {
            "/do/{operation}": self._run_action,
            "/selected/{action}": self._apply_to_selection,
            "/again/{id}": self._resubmit_task,
            "/answer/{id}": self._complete_promise,
            "/signal/{id}": self._send_signal,
            "/keys": self._create_key,
        }
        for method, handlers in (("GET", get_handlers), ("POST", post_handlers)):
            routes += [
                Route(path, self._build_endpoint(handler), methods=[method]) for path, handler in handlers.items()
            ]
        routes.append(Route("/login", self._sign_in, methods=["GET", "POST"]))
        routes.append(Route("/logout", self._sign_out, methods=["POST"]))
        return routes

    # ---- shared by all pages -------------------------------------------------------------------------

    def _build_endpoint(self, handler: PageHandler) -> Callable[[Request], Awaitable[Response]]:
        """Wrap a page handler with the security checks and authentication, and render its errors as pages.

        The checks reject cross-site requests, and URLs that contain the secret of an API key. A visitor who is not
        signed in is redirected to the sign-in page.
        """

        async def endpoint(request: Request) -> Response:
            try:
                self._api.check_page_request(request)
                check_leak(unquote(_get_raw_path(request)))
                credential = self._api.get_credential(request)
                async with AsyncExitStack() as stack:
                    context = await self._api.open_context(stack, credential, request)
                    return await handler(PageRequest(request, context, await _identify_visitor(context), credential))
            except Unauthenticated:
                return self._redirect(f"/login?{urlencode({'next': self._get_return_path(request)})}")
            except TqError as error:
                return self.show_error(request, error)

        return endpoint

    def _get_return_path(self, request: Request) -> str:
        """Return the page to show after signing in. For a form submission, that is the page that contains the form."""
        if request.method == "GET":
            return _get_masked_path(request)
        referrer = urlsplit(request.headers.get("referer", ""))
        return _sanitize_redirect(
            referrer.path.removeprefix(self._renderer.root) + (f"?{referrer.query}" if referrer.query else "")
        )

    def show_not_found(self, request: Request) -> Response:
        """Render the 404 page, or redirect if the path has a trailing slash."""
        path = request.url.path
        if path.endswith("/"):
            return self._redirect(_sanitize_redirect(path.rstrip("/") or "/"))
        return self.show_error(request, NotFound("no page exists at this address"), title="Page not found")

    def show_error(self, request: Request, error: TqError, search_text: str = "", title: str = "") -> Response:
        """Render an error page. If ``search_text`` is set, the page offers to search task arguments for it."""
        title = title or ERROR_TITLES.get(error.code, "The request failed")
        values = {"title": title, "error": error, "hint": "", "search_text": search_text}
        if error.code == "UNAVAILABLE":
            values["hint"] = f"This page retries automatically. {DATA_IS_SAFE}"
        return self._render(request, None, "error.html", error.status, **values)

    def _render(
        self, request: Request, page: PageRequest | None, template: str, status: int = 200, **values: Any
    ) -> Response:
        """Render a template with ``values`` and the variables that every page needs.

        ``page`` is None for the sign-in page and for error pages, which are rendered without a broker connection.

        A flash message is the outcome of the user's last action, which a cookie carries across the redirect. It is
        shown once and its cookie is then deleted. An automatic refresh in the background leaves it for the next page
        that the user opens.
        """

        def can(operation: str) -> bool:
            return page is None or _may_run(page, operation)

        flash = unquote(request.cookies.get(FLASH_COOKIE, ""))
        is_refresh = _is_automatic_refresh(request)
        credential = None if page is None else page.credential
        common_values = {
            "section": _get_nav_section(request.url.path),
            "current_path": _get_masked_path(request),
            "can": can,
            "has_nav": template != "login.html",
            "nav": [(path, label) for path, label in NAV if path not in ADMIN_PATHS or can("list_keys")],
            "has_login": credential is not None and credential == self._api.logins.find_login(request.cookies),
            # The page header shows the cluster and the node from which the data came.
            "source": {"name": self._cluster_name, "node": ""} if page is not None or self._cluster_name else None,
            # Forms send this unique value back, so that a double click applies their action only once.
            "form_token": "" if page is None else page.context.client.new_ids(1)[0],
            "flash": "" if is_refresh else flash.removeprefix(FLASH_ERROR_PREFIX),
            "is_flash_error": flash.startswith(FLASH_ERROR_PREFIX),
            # Pages that show the cluster's health override this. An urgent problem changes the browser tab's icon.
            "severity": None,
        }
        html = self._renderer.render(template, **(common_values | values))
        response = Response(html, status, PAGE_HEADERS, "text/html; charset=utf-8")
        if flash and not is_refresh:
            response.delete_cookie(FLASH_COOKIE, self._home_path)
        return response

    def _redirect(self, path: str) -> Response:
        """Redirect to a path that is relative to the web UI's root."""
        return RedirectResponse(self._renderer.root + path, SEE_OTHER)

    def _redirect_with_flash(self, path: str, flash: str) -> Response:
        """Redirect to a path, and show the message ``flash`` once on that page."""
        response = self._redirect(path)
        truncated = flash.encode()[:FLASH_BYTES_MAX].decode(errors="ignore")
        response.set_cookie(
            FLASH_COOKIE, quote(truncated), path=self._home_path, httponly=True, samesite="lax", max_age=60
        )
        return response

    def _redirect_with_error(self, path: str, message: str) -> Response:
        """Redirect to a path, and show ``message`` once on that page as an error."""
        return self._redirect_with_flash(path, FLASH_ERROR_PREFIX + message)

    async def _serve_static(self, request: Request) -> Response:
        file = self._renderer.static_files.get(request.path_params["name"])
        if file is None:
            return Response(status_code=404)
        media_type, content = file
        return Response(content, headers=STATIC_HEADERS, media_type=media_type)

    def _record_cluster_info(self, status: ClusterStatus) -> dict[str, Any]:
        """Store the cluster's name for later pages, and return the name and the responding node for the page header."""
        self._cluster_name = str(status["cluster"]["name"])
        return {"name": self._cluster_name, "node": status["cluster"]["answered_by"]}

    # ---- pages ---------------------------------------------------------------------------------------

    async def _show_overview(self, page: PageRequest) -> Response:
        """Render the home page, with the cluster's health, key metrics, activity chart, queues and recent changes."""
        overview = await fetch_overview(page.context)
        query, history = page.request.query_params, overview.history
        if activity.needs_day_history(query):
            history = await page.context.cache.get_or_fetch(
                "day history", lambda: fetch_or_none(page.context.client.history(day=True, timeout=LEADER_TIMEOUT_S))
            )
        metrics = compute_metrics(overview)
        health = summarize_health(overview, metrics)
        changes = await self._fetch_recent_changes(page)
        top_problems = select_top_problems(overview.problems, PROBLEMS_SHOWN)
        return self._render(
            page.request,
            page,
            "overview.html",
            health=health,
            top_problems=top_problems,
            other_problems=[problem for problem in overview.problems if problem not in top_problems],
            metrics=metrics,
            activity=activity.build_activity(query, history),
            queues=_sort_by_wait(overview.queues),
            workers=overview.workers,
            cluster=overview.status,
            cluster_summary=describe_fault_tolerance(overview.status["may_lose"]),
            source=self._record_cluster_info(overview.status),
            recent_rates=_get_recent_rates(overview.history),
            severity=health.severity,
            changes=changes,
            first_submit=suggest_first_submission(overview.workers),
        )

    async def _fetch_recent_changes(self, page: PageRequest) -> Sequence[Change]:
        """Return the latest audit log entries, or nothing if they are unavailable or the visitor may not read them."""
        if not _may_run(page, "list_audit"):
            return ()
        client = page.context.client
        changes = await page.context.cache.get_or_fetch(
            "changes", lambda: fetch_or_none(client.audit(limit=CHANGES_SHOWN, timeout=LEADER_TIMEOUT_S))
        )
        return changes or ()

    async def _show_queues(self, page: PageRequest) -> Response:
        """Render one page of the queues whose names contain the ``name`` parameter, longest wait first."""
        client = page.context.client
        all_queues, workers, history = await gather(
            client.queues,
            lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.history(timeout=LEADER_TIMEOUT_S)),
        )
        name = page.request.query_params.get("name", "").strip()
        matching = [queue for queue in _sort_by_wait(all_queues) if name.casefold() in queue.name.casefold()]
        skip = _get_int_parameter(page.request, "skip")
        return self._render(
            page.request,
            page,
            "queues.html",
            queues=matching[skip : skip + QUEUES_SHOWN],
            skip=skip,
            total=len(matching),
            name=name,
            has_any=bool(all_queues),
            workers=workers,
            recent_rates=_get_recent_rates(history),
        )

    async def _show_queue(self, page: PageRequest) -> Response:
        """Render a queue's page, with its activity, settings and problems. An unknown queue is shown as empty."""
        request, client = page.request, page.context.client
        name = request.path_params["name"]
        # A name that contains a slash cannot be part of the path. The path then has "~", and the query has the name.
        if name == "~":
            name = request.query_params.get("name", "")
        is_day = activity.needs_day_history(request.query_params)
        existing, workers, history, status = await gather(
            lambda: queues.find_queue(page.context, name),
            lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.history(day=is_day, queue=name, timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.cluster_status(timeout=LEADER_TIMEOUT_S)),
        )
        queue = existing or QueueInfo(name)
        # `_filter_marks` removes other queues' events from the chart. `list_problems` receives the dummy status of a
        # healthy cluster, so that it reports only this queue's problems.
        return self._render(
            request,
            page,
            "queue.html",
            queue=queue,
            workers=workers,
            activity=activity.build_activity(request.query_params, history and _filter_marks(history, name)),
            defaults=_get_queue_defaults(status),
            # The page already shows the number of dead tasks.
            problems=[problem for problem in list_problems(HEALTHY_STATUS, [queue], workers) if problem.code != "dead"],
            run_times=() if history is None else history.run_times,
        )

    async def _show_tasks(self, page: PageRequest) -> Response:
        """Render one page of the tasks that match the filters in the query.

        The ``within`` parameter is the maximum age of a task in seconds, and is converted to the API's
        ``created_since``. Links on the page keep ``within``, so that they stay relative to the current time.
        """
        request = page.request
        parameters = {name: value for name, value in request.query_params.multi_items() if value}
        within = parameters.pop("within", "")
        if within:
            parameters["created_since"] = self._convert_age_to_timestamp(within)
        arguments = OPERATIONS_BY_NAME["list_tasks"].parse_form(
            {"limit": [str(TASKS_SHOWN)], **_expand_repeated_parameters(request, parameters)}
        )
        context = page.context
        task_page, all_queues = await gather(
            lambda: tasks.list_tasks(context, **arguments),
            lambda: context.cache.get_or_fetch(
                "queues", lambda: fetch_or_none(context.client.queues(timeout=LEADER_TIMEOUT_S))
            ),
        )
        items = await _add_errors(context, task_page.items)
        link_parameters = {
            name: value for name, value in parameters.items() if name not in ("cursor", "limit", "created_since")
        }
        if within:
            link_parameters["within"] = within
        filters = {name: text for name, text in link_parameters.items() if name not in ("oldest_first", "within")}
        states = request.query_params.getlist("state")
        return self._render(
            request,
            page,
            "tasks.html",
            tasks=items,
            next=task_page.next,
            looked_until=task_page.looked_until,
            within=within,
            oldest_first="oldest_first" in parameters,
            filters={**dict.fromkeys(tasks.FILTER), **filters},
            has_filter=bool(link_parameters),
            states=task_list.build_state_filters(link_parameters, states, all_queues),
            are_counts_exact=task_list.are_counts_exact(link_parameters),
            selection_actions=[action for action in selection.ACTIONS.values() if _may_run(page, action.operation)],
            query=urlencode(link_parameters),
            query_next=urlencode({**link_parameters, "cursor": task_page.next or ""}),
        )

    async def _list_completions(self, page: PageRequest) -> Response:
        """Return the values that the task list's filter fields suggest. The page asks when a field gets the focus."""
        return JSONResponse(await task_list.fetch_completions(page.context.client), headers=PAGE_HEADERS)

    def _convert_age_to_timestamp(self, within: str) -> str:
        """Convert the ``within`` parameter, a task's maximum age in seconds, to the earliest submission time."""
        age_s = Number().parse("within", [within])
        return str(self._api.now_s() - age_s)

    async def _show_task(self, page: PageRequest) -> Response:
        """Render a task's page, with its state, suggested actions and step history. A group's ID redirects to its page.

        Workers are listed only if none accepts the task, so that the advice can point out a misspelled type or queue.
        For a paused durable task, the page also counts the tasks that are paused for the same reason. For a task whose
        steps were compensated ("undone"), it lists the compensations that failed or were rejected.
        """
        id = tasks.UUID.validate("id", page.request.path_params["id"])
        client = page.context.client
        task, explanation = await gather(lambda: tasks.get_task(page.context, id), lambda: client.explain(id))
        # Only a group has members.
        if task.members is not None:
            return self._redirect(f"/groups/{id}")
        step_table, same_divergence = await gather(
            lambda: steps.load_step_table(page.context, task, self._api.now_s()),
            lambda: durable_page.count_same_divergence(client, task),
        )
        facts = cast(ExplainFacts, explanation.facts)
        lacks_worker = facts.get("has_worker") is False  # A missing value does not mean that there is no worker.
        workers = await fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)) if lacks_worker else None
        return self._render(
            page.request,
            page,
            "task.html",
            task=task,
            explanation=_shorten_explanation(task, explanation.why),
            payload_text=_get_editable_payload(task),
            suggestions=suggest_actions(facts, workers),
            steps=step_table,
            promise_form=promise_form.build_form(task),
            is_undone=facts.get("is_undone", False),
            failed_undos=facts.get("failed_undos", ()),
            rejected_undos=facts.get("refused_undos", ()),
            alike=same_divergence,
            awaited_signals=facts.get("signals", ()),
        )

    async def _show_durable_tasks(self, page: PageRequest) -> Response:
        query = page.request.query_params
        filters = {name: query.get(name, "").strip() or None for name in ("status", "queue", "type")}
        values = await durable_page.load_page(page.context.client, cursor=query.get("cursor") or None, **filters)
        return self._render(page.request, page, "durable.html", filters=filters, **values)

    async def _show_group(self, page: PageRequest) -> Response:
        """Render the page of a group of tasks. The ``cursor`` parameter selects which part of its members is listed."""
        request = page.request
        id = tasks.UUID.validate("id", request.path_params["id"])
        values = await group_page.load_page(
            page.context,
            id,
            request.query_params.get("cursor"),
            self._api.now_s(),
            # An automatic refresh skips the expensive counting of members by task type.
            is_refresh=_is_automatic_refresh(request),
        )
        return self._render(request, page, "group.html", **values)

    async def _show_jobs(self, page: PageRequest) -> Response:
        recent_jobs = await page.context.client.jobs(limit=JOBS_SHOWN)
        return self._render(page.request, page, "jobs.html", jobs=recent_jobs)

    async def _show_job(self, page: PageRequest) -> Response:
        """Render the progress page of a bulk operation (a job), which retries, purges or cancels many tasks.

        The ``of`` parameter is the number of tasks that the confirmation page counted, or 0 if that is unknown. It is
        the maximum of the progress bar, unless the job has already changed more tasks than that (``job.done``).
        """
        request = page.request
        job = await jobs.get_job(page.context, tasks.UUID.validate("id", request.path_params["id"]))
        expected_count = _get_int_parameter(request, "of")
        return self._render(
            request,
            page,
            "job.html",
            job=job,
            maximum=expected_count and max(expected_count, job.done),
            action=PAST_TENSES[job.verb],
        )

    async def _show_failures(self, page: PageRequest) -> Response:
        """Render the failures grouped by error, each with the query string that lists its tasks."""
        groups = await page.context.client.failures()
        shown, pagination = _paginate(page.request, groups)
        filters = [urlencode(build_group_filter(group)) for group in shown]
        return self._render(
            page.request, page, "failures.html", groups=list(zip(shown, filters, strict=True)), pagination=pagination
        )

    async def _show_schedules(self, page: PageRequest) -> Response:
        """Render one page of the schedules. It starts at the schedule ``name``, or after the schedule ``after``."""
        query = page.request.query_params
        return self._render(
            page.request,
            page,
            "crons.html",
            **await crons.load_page(page.context, query.get("name", "").strip(), query.get("after", "")),
        )

    async def _show_workers(self, page: PageRequest) -> Response:
        """Render the connected workers, each with its longest-running task.

        Only the leader can list workers. If it is unavailable, the template receives None instead of a list.
        """
        all_workers = await fetch_or_none(page.context.client.workers(timeout=LEADER_TIMEOUT_S))
        workers, pagination = _paginate(page.request, sorted(all_workers or (), key=lambda worker: worker.name))
        running = await page.context.client.list(state="running", oldest_first=True, limit=RUNNING_SCANNED_MAX)
        longest_task_by_worker: dict[str, TaskInfo] = {}
        for task in sorted(running.tasks, key=lambda task: task.started_at or 0.0):
            longest_task_by_worker.setdefault(task.worker or "", task)
        return self._render(
            page.request,
            page,
            "workers.html",
            workers=None if all_workers is None else workers,
            longest=longest_task_by_worker,
            pagination=pagination,
        )

    async def _show_cluster(self, page: PageRequest) -> Response:
        """Render the cluster page, with the nodes, their problems, and the new nodes that are waiting to be added.

        The template's ``source`` is the cluster name and the responding node, which the page header shows.
        """
        status = cast(ClusterStatus, await page.context.client.cluster_status())
        problems = list_problems(status, (), ())
        return self._render(
            page.request,
            page,
            "cluster.html",
            cluster=status,
            problems=problems,
            newcomers=list_newcomers(status),
            cluster_summary=_summarize_cluster(status, problems),
            source=self._record_cluster_info(status),
        )

    async def _show_audit_log(self, page: PageRequest) -> Response:
        changes = await page.context.client.audit()
        return self._render(page.request, page, "audit.html", changes=changes)

    async def _search(self, page: PageRequest) -> Response:
        """Redirect to the first match for the search text, trying task IDs, queues, task types and error classes."""
        text = page.request.query_params.get("q", "").strip()
        client = page.context.client
        digits = text.replace("-", "").lower()
        if len(digits) >= ID_DIGITS_MIN and all(character in "0123456789abcdef" for character in digits):
            matches = (await client.list(id_prefix=text, limit=2)).tasks
            if len(matches) == 1:
                return self._redirect(f"/tasks/{matches[0].id}")
            if matches:
                return RedirectResponse(self._renderer.tasks_url(id_prefix=text), SEE_OTHER)
        if any(queue.name == text for queue in await client.queues()):
            return RedirectResponse(self._renderer.queue_url(text), SEE_OTHER)
        candidate_filters: list[Filters] = [{"type": text}, {"error": text}] if text else []
        for filters in candidate_filters:
            if (await client.list(limit=1, **filters)).tasks:
                return RedirectResponse(self._renderer.tasks_url(**filters), SEE_OTHER)
        error = NotFound(f"no task ID, queue, task type or error class matches {text[:100]!r}")
        return self.show_error(page.request, error, search_text=text, title="No results")

    # ---- actions -------------------------------------------------------------------------------------

    async def _preview_bulk_action(self, page: PageRequest) -> Response:
        """Render the confirmation page for a bulk operation, with the tasks that a dry run has matched.

        The query holds the filters of the task list from which the user came. The page also shows the equivalent CLI
        command.
        """
        request = page.request
        name = request.path_params["operation"]
        if name not in BULK_ACTIONS:
            raise NotFound("the web UI has no action at this address")
        parameters = {key: value for key, value in request.query_params.multi_items() if value}
        within = parameters.pop("within", "")
        if within:
            parameters["created_since"] = self._convert_age_to_timestamp(within)
        parameters.pop("oldest_first", None)  # The task list's sort order is not a filter.
        operation = OPERATIONS_BY_NAME[name]
        preview = await operation.handler(
            page.context,
            **operation.parse_form({**_expand_repeated_parameters(request, parameters), "dry_run": ["true"]}),
        )
        action, effect = BULK_ACTIONS[name]
        options = " ".join(
            f"--{CLI_OPTION_NAMES.get(key, key)} {quote_argument(value)}" for key, value in parameters.items()
        )
        return self._render(
            request,
            page,
            "bulk.html",
            preview=preview,
            action=action,
            effect=effect,
            operation=name,
            # The form repeats the filters. ``as_of`` excludes the tasks that arrive after this preview.
            fields=list(parameters.items()) + ([] if preview.as_of is None else [("as_of", preview.as_of)]),
            back=f"/tasks?{urlencode(parameters)}",
            command_line=f"{operation.command} {options}",
        )

    async def _preview_selection(self, page: PageRequest) -> Response:
        """Render the page that confirms a retry or cancellation of the tasks that the user has selected."""
        query, action = page.request.query_params, _get_selection_action(page)
        preview = await selection.load_preview(page.context.client, action, selection.parse_ids(query.getlist("id")))
        back = _sanitize_redirect(query.get("back", "/tasks"))
        return self._render(page.request, page, "selected.html", action=action, preview=preview, back=back)

    async def _apply_to_selection(self, page: PageRequest) -> Response:
        """Retry or cancel the selected tasks after the user has confirmed, and return to the list with the outcome."""
        action, form = _get_selection_action(page), await read_form(page.request)
        back = _sanitize_redirect(form.get("back", ["/tasks"])[0])
        ids = selection.parse_ids(form.get("id", ()))
        if not ids:
            return self._redirect_with_error(back, "No tasks were selected.")
        # The form's unique token makes a double click apply the action only once.
        client = deduplicate_form(page.context.client, form.get(FORM_TOKEN_FIELD, [""])[0], action.name, {"ids": ids})
        try:
            outcome = await selection.apply_action(client, action, ids)
        # The caller turns these into an error page or a redirect to the sign-in page.
        except (PermissionDenied, Unauthenticated):
            raise
        except TqError as error:
            return self._redirect_with_error(back, capitalize_first(error.message))
        if outcome.has_failures:
            return self._redirect_with_error(back, outcome.message)
        return self._redirect_with_flash(back, outcome.message)

    async def _run_action(self, page: PageRequest) -> Response:
        """Run the API operation that a form names, and redirect back to a page that shows the outcome.

        A bulk operation that is still running redirects to its progress page instead. The form's ``back`` field is the
        page to return to, and ``of`` is the number of tasks that a bulk operation's preview counted.
        """
        form = await read_form(page.request)
        operation = OPERATIONS_BY_NAME.get(page.request.path_params["operation"])
        if operation is None or operation.method == "GET":
            raise NotFound("the web UI has no action at this address")
        back = _sanitize_redirect(form.pop("back", ["/"])[0])
        expected_count = form.pop("of", ["0"])[0]
        form_token = form.pop(FORM_TOKEN_FIELD, [""])[0]
        try:
            arguments = operation.parse_form(form)
            # The form's unique token makes a double click apply the action only once.
            client = deduplicate_form(page.context.client, form_token, operation.name, arguments)
            result = await operation.handler(attrs.evolve(page.context, client=client), **arguments)
            flash = _describe_outcome(operation.name, form, result)
            # Older brokers report no start time, and cannot show an operation's progress.
            if isinstance(result, Job) and not result.finished and result.started_at is not None:
                return self._redirect(f"/jobs/{result.operation}?{urlencode({'of': expected_count})}")
        # The caller turns these into an error page or a redirect to the sign-in page.
        except (PermissionDenied, Unauthenticated):
            raise
        except TqError as error:
            return self._redirect_with_error(back, capitalize_first(error.message))
        if operation.name == "purge_task":  # The purged task's page no longer exists.
            back = "/tasks"
        if operation.name == "run_task_again":
            back = f"/tasks/{result.id}"
        return self._redirect_with_flash(back, flash)

    async def _resubmit_task(self, page: PageRequest) -> Response:
        """Submit a copy of a task with the payload that the user edited, and redirect to the new task.

        The copy is an independent task, so it omits the headers that mark the original as a rerun or a continued task.
        """
        form = await read_form(page.request)
        original: TaskInfo = await page.context.client.get(page.request.path_params["id"])
        try:
            payload = _read_edited_payload(original, form)
        except (ValueError, RecursionError) as error:
            problem = "the payload is not valid JSON" if original.celery is None else "the arguments are invalid"
            return self._redirect_with_error(
                f"/tasks/{original.id}", f"The task was not submitted, because {problem}: {error}."
            )
        headers = {name: text for name, text in original.headers.items() if name not in (RUN_AGAIN_HEADER, RUN_HEADER)}
        spec = TaskSpec(
            original.type,
            payload,
            original.queue,
            original.priority,
            tags=original.tags,
            headers=headers,
            timeout=original.timeout,
            retry=None if original.attempts_max is None else Retry(original.attempts_max),
            content_type=original.content_type or CONTENT_TYPE_DEFAULT,
        )
        # The form's unique token makes a double click submit only one copy.
        form_token = form.get(FORM_TOKEN_FIELD, [""])[0]
        client = deduplicate_form(page.context.client, form_token, "again", {"spec": spec})
        submitted = await client.submit_spec(spec)
        return self._redirect_with_flash(f"/tasks/{submitted.id}", RESUBMITTED)

    async def _complete_promise(self, page: PageRequest) -> Response:
        """Complete a promise with the result that the user entered in its form."""
        client = page.context.client
        promise: TaskInfo = await client.get(page.request.path_params["id"], parts=tasks.NO_PARTS)
        back = f"/tasks/{promise.id}"
        try:
            result = promise_form.parse_form(
                promise_form.build_fields(promise_form.get_result_schema(promise)), await read_form(page.request)
            )
            is_new = await client.complete(promise.id, tasks.encode_json(result), content_type=JSON)
        except TqError as error:
            return self._redirect_with_error(back, capitalize_first(error.message))
        return self._redirect_with_flash(
            back, "Promise completed." if is_new else "The promise was already completed with this result."
        )

    async def _send_signal(self, page: PageRequest) -> Response:
        """Send a signal with the JSON value that the user entered. An empty value is sent as null."""
        id = tasks.UUID.validate("id", page.request.path_params["id"])
        form = await read_form(page.request)
        back, name = f"/tasks/{id}", form.get("name", [""])[0].strip()
        try:
            data = tasks.encode_json(loads(form.get("value", [""])[0].strip() or "null"))
        except (ValueError, RecursionError) as error:
            return self._redirect_with_error(
                back, f"The signal was not sent, because its value is not valid JSON: {error}."
            )
        arguments = {"id": id, "name": name, "data": data}
        # The form's unique token makes a double click send the signal only once.
        client = deduplicate_form(page.context.client, form.get(FORM_TOKEN_FIELD, [""])[0], "signal", arguments)
        try:
            await client.signal(id, name, data, content_type=JSON)
        # The caller turns these into an error page or a redirect to the sign-in page.
        except (PermissionDenied, Unauthenticated):
            raise
        except TqError as error:
            return self._redirect_with_error(back, capitalize_first(error.message))
        return self._redirect_with_flash(back, f"Sent the signal {name}.")

    # ---- keys ----------------------------------------------------------------------------------------

    async def _show_keys(self, page: PageRequest, new_key: Any = None) -> Response:
        """Render the API keys page. ``new_key`` is a key that was just created, whose secret is shown once.

        The secret for the next key is generated now and embedded in the form. Submitting the form twice, as with a
        double click, therefore creates only one key.
        """
        keys = await page.context.client.list_keys(timeout=LIST_KEYS_TIMEOUT_S)
        roles = [(role, ", ".join(names_of(permissions))) for role, permissions in ROLES.items()]
        return self._render(
            page.request,
            page,
            "keys.html",
            keys=list(reversed(keys)),
            new_key=new_key,
            roles=roles,
            next_key=api_keys.new(RealRandom()).text,
        )

    async def _create_key(self, page: PageRequest) -> Response:
        """Create an API key from the submitted form, and show its secret.

        The secret was generated when the form was rendered, and comes back in the field ``key``. If a double click
        submits the form twice, both responses therefore show the same secret.
        """
        form = await read_form(page.request)
        key = form.pop("key", [None])[0]
        new_key = await page.context.client.create_key(**OPERATIONS_BY_NAME["create_key"].parse_form(form), key=key)
        return await self._show_keys(page, new_key)

    async def _sign_in(self, request: Request) -> Response:
        """Show the sign-in form, or exchange the submitted API key for a login cookie and redirect to the ``next``
        page.
        """
        next_ = _sanitize_redirect(request.query_params.get("next", "/"))
        login_error = ""
        try:
            # Reject requests from other sites. A wrong Host header gets an error page, and other errors appear in the
            # form.
            self._api.check_page_request(request)
            if request.method == "POST":
                form = await read_form(request)
                next_ = _sanitize_redirect(form.get("next", ["/"])[0])
                key = form.get("key", [""])[0].strip()
                async with AsyncExitStack() as stack:
                    context = await self._api.open_context(stack, key, request)
                    login = await context.client.log_in()
                response = self._redirect(next_)
                self._api.logins.set_cookie(login, response, is_secure=_is_secure(request))
                return response
        except WrongHost as error:
            return self.show_error(request, error)
        except TqError as error:
            login_error = capitalize_first(error.message)
        return self._render(
            request, None, "login.html", 401 if login_error else 200, login_error=login_error, next=next_
        )

    async def _sign_out(self, request: Request) -> Response:
        """Delete the login cookie and redirect to the sign-in page. A request from another site is rejected."""
        try:
            self._api.check_page_request(request)
        except TqError as error:
            return self.show_error(request, error)
        response = self._redirect("/login")
        self._api.logins.delete_cookie(request.cookies, response)
        return response


def _is_secure(request: Request) -> bool:
    """Return whether the browser used HTTPS, even if a proxy has not reported that."""
    return request.url.scheme == "https" or request.headers.get("origin", "").startswith("https:")


def _is_automatic_refresh(request: Request) -> bool:
    """Return whether the page's own script sent this request to update the page, rather than the user navigating."""
    return "x-refresh" in request.headers


def is_page_request(request: Request) -> bool:
    """Return whether a request expects an HTML page rather than a response from the API."""
    return not request.url.path.startswith(f"{API_PREFIX}/") and "text/html" in request.headers.get("accept", "")


ID_DIGITS_MIN: Final = 6
JOBS_SHOWN: Final = 100
HEALTHY_STATUS: Final = cast(ClusterStatus, {"cluster": {"leader": "?"}, "nodes": [{"id": "?", "reachable": True}]})
"""A cluster status without problems, for listing only the problems of a queue."""
CLI_OPTION_NAMES: Final = {
    "id_prefix": "id",
    "created_since": "since",
    "created_until": "until",
    "ended_since": "ended-since",
    "ended_until": "older-than",
    "older_than": "older-than",
}
"""The filters whose CLI option has a different name."""


def quote_argument(value: str) -> str:
    """Quote a value for a shell, in the same way as in the CLI commands that the web UI displays."""
    # Build the command `tq status VALUE`, and keep only its quoted argument.
    return build_cli_command("get_task", {"id": value}).removeprefix("tq status ")


async def _identify_visitor(context: RequestContext) -> Visitor:
    """Return the name and permissions of the caller's API key."""
    try:
        return await context.client.who_am_i()
    except Unsupported:  # Older brokers cannot report permissions, but still enforce them.
        return Visitor("", tuple(names_of(ALL)))


def _may_run(page: PageRequest, operation: str) -> bool:
    """Return whether the visitor's API key permits the API operation with this name."""
    return bool(OPERATIONS_BY_NAME[operation].permissions & from_names(page.visitor.permissions))


def _get_selection_action(page: PageRequest) -> selection.SelectionAction:
    """Return the action, such as retry or cancel, that the URL asks to apply to the tasks that the user has selected.

    Raises NotFound if there is no such action, or PermissionDenied if the user's API key does not allow it.
    """
    action = selection.ACTIONS.get(page.request.path_params["action"])
    if action is None:
        raise NotFound("the web UI has no action at this address")
    if not _may_run(page, action.operation):
        needed = " or ".join(names_of(OPERATIONS_BY_NAME[action.operation].permissions))
        raise PermissionDenied(f"your API key may not {action.name} tasks. Sign in with a key that has `{needed}`")
    return action


def _get_queue_defaults(status: ClusterStatus | None) -> dict[str, float | None]:
    """Return the default, in seconds, of each queue setting that has one. Older brokers do not report the retention."""
    retention = {} if status is None else status.get("retention", {})
    defaults_ms = {
        "result_ttl": limits.RESULT_TTL_MS_DEFAULT,
        "finished_keep": retention.get("finished_keep_ms"),
        "dead_keep": retention.get("dead_keep_ms"),
    }
    return {name: None if value is None else value / 1000 for name, value in defaults_ms.items()}


async def _add_errors(context: RequestContext, listed: Sequence[TaskInfo]) -> list[TaskInfo]:
    """Add the last error to each dead task, because task lists omit errors."""

    async def add_error(task: TaskInfo) -> TaskInfo:
        try:
            return attrs.evolve(task, error=(await context.client.get(task.id, parts=tasks.PART_RESULT)).error)
        except NotFound:  # The task was purged after it was listed.
            return task

    dead = [task for task in listed if task.state == "dead"]
    by_id = {task.id: task for task in await gather(*[partial(add_error, task) for task in dead])}
    return [by_id.get(task.id, task) for task in listed]


def _get_editable_payload(task: TaskInfo) -> str | None:
    """Return the text to edit before running a task again: its payload, or a Celery task's arguments.

    Returns None if the data cannot be edited in a form.
    """
    if task.celery is None:
        return to_editable_text(task.payload or b"", task.content_type)
    arguments = celery_tasks.extract_arguments(task.payload or b"")
    return None if arguments is None else to_editable_text(arguments, JSON)


def _read_edited_payload(original: TaskInfo, form: Mapping[str, Sequence[str]]) -> bytes:
    """Return the payload for a copy of the task ``original``, from the form in which the user could edit it.

    An unedited payload is returned byte for byte, and an edited one keeps its original line endings. For a Celery task,
    the form contains only the arguments, from which the message is rebuilt.

    Raises:
        ValueError: The Celery arguments are invalid, or a JSON payload is no longer valid JSON.
        RecursionError: The JSON is nested too deeply.
    """
    payload = original.payload or b""
    original_text = _get_editable_payload(original)
    # The form could not offer this payload for editing, for example because it is binary.
    if original_text is None:
        return payload
    if original.celery is not None:
        return celery_tasks.build_resubmission(payload, form.get("payload", [original_text])[0].encode())
    if "payload" not in form:
        return payload
    edited_text = form["payload"][0].replace("\r\n", "\n")  # Browsers submit all line endings as CRLF.
    if edited_text == LINE_END.sub("\n", original_text):
        return payload
    if original.content_type == JSON:
        # Parse the text only to validate it.
        json.loads(edited_text)
    line_end = next(iter(LINE_END.findall(original_text)), "\n")
    return edited_text.replace("\n", line_end).encode()


def _shorten_explanation(task: TaskInfo, text: str) -> str:
    """Remove the state and the last error from an explanation, because the page shows them separately."""
    return strip_state(task.state, text).partition("; last error: ")[0]


def _get_recent_rates(history: History | None) -> dict[str, tuple[float, float, float]]:
    """Return each queue's recent rates of submissions, completions and failed attempts."""
    return {} if history is None else history.lately


def _filter_marks(history: History, queue: str) -> History:
    """Return an activity history without the chart events (``marks``) that concern other queues.

    Events that name no queue, such as leader changes, are kept.
    """
    return attrs.evolve(history, marks=tuple(mark for mark in history.marks if mark.facts.get("queue", queue) == queue))


def _sort_by_wait(unsorted: Sequence[QueueInfo]) -> list[QueueInfo]:
    """Sort queues by the age of their oldest pending task, longest wait first, and then by name."""
    return sorted(unsorted, key=lambda queue: (-queue.oldest_ready_age if queue.pending_total else 0.0, queue.name))


def _summarize_cluster(status: ClusterStatus, problems: Sequence[Problem]) -> str:
    """Return the cluster page's headline, with the cluster's health, leader and fault tolerance."""
    for problem in problems:
        if problem.code in OUTAGES:
            headline, _details = OUTAGES[problem.code]
            return f"Unavailable. {headline}"
    has_urgent_problem = any(problem.urgency == "now" for problem in problems)
    health = "Degraded" if has_urgent_problem else "Healthy"
    leader = status["cluster"]["leader"]
    if len(status["nodes"]) == 1:
        return f"{health}. {leader} is the only node."
    tolerated_failures = status["may_lose"]
    return f"{health}. Leader: {leader}. {describe_fault_tolerance(tolerated_failures)}"


def _paginate(request: Request, rows: Sequence[T]) -> tuple[Sequence[T], dict[str, int]]:
    """Return the rows of the page that the ``skip`` parameter selects, and that page's position in the list."""
    skip = _get_int_parameter(request, "skip")
    if skip >= len(rows):  # The list has shrunk since the link was rendered.
        skip = 0
    shown = rows[skip : skip + ROWS_SHOWN]
    return shown, {"skip": skip, "end": skip + len(shown), "total": len(rows)}


def _get_int_parameter(request: Request, name: str) -> int:
    """Return a query parameter as a non-negative integer, or 0 if it is missing or invalid."""
    text = request.query_params.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= DIGITS_MAX else 0


DIGITS_MAX: Final = 12


def _get_nav_section(path: str) -> str:
    """Return the path of the ``NAV`` entry to highlight for a page."""
    first = "/" + path.split("/")[1]
    return "/tasks" if first in ("/groups", "/jobs", "/bulk", "/selected") else first


def _get_masked_path(request: Request) -> str:
    """Return the request's path and query for use in links, masking any API key that a user has pasted."""
    return mask_secrets(_get_raw_path(request))


def _get_raw_path(request: Request) -> str:
    return request.url.path + (f"?{request.url.query}" if request.url.query else "")


def _sanitize_redirect(path: str) -> str:
    """Return ``path`` if it is on this server, and ``/`` otherwise.

    Browsers treat a path that starts with two slashes, or with a slash and a backslash, as an address on another host.
    """
    return path if path.startswith("/") and not path.startswith(("//", "/\\")) and path.isprintable() else "/"


def _expand_repeated_parameters(request: Request, parameters: Mapping[str, str]) -> dict[str, list[str]]:
    """Convert ``parameters``, which has one value per name, to a list of values per name.

    A query can repeat a parameter, as in ``state=dead&state=pending``, so the list is read from the request. A
    parameter that the caller added, and that is not in the query, keeps its single value.
    """
    return {
        name: [text for text in request.query_params.getlist(name) if text] or [value]
        for name, value in parameters.items()
    }


def _describe_outcome(operation: str, form: Mapping[str, list[str]], result: Any) -> str:
    """Return the message that the next page shows to confirm that the API operation named ``operation`` succeeded.

    ``form`` holds the submitted fields, and ``result`` is the operation's return value.
    """
    # A `Job` is the status of a bulk operation. Its `verb` is "retry", "purge" or "cancel", `done` is the number of
    # tasks changed so far, and `finished` is whether the operation has ended.
    if isinstance(result, Job):
        if operation == "stop_job":
            return "Bulk operation stopped." if result.end == "stopped" else "The bulk operation had already finished."
        summary = f"{PAST_TENSES[result.verb]} {pluralize(result.done, 'task')}"
        return f"{summary}." if result.finished else f"{summary}. More tasks match, so repeat the action."
    # An operator has told paused durable tasks how to continue.
    if isinstance(result, Resolved):
        return _describe_resolution(form["action"][0], result)
    if operation == "run_task_again":
        return RESUBMITTED
    if operation == "run_cron":
        return "Submitted the schedule's task."
    if isinstance(result, tasks.State):
        return f"The task is now {result.state}." if operation != "purge_task" else "Task deleted."
    # The confirmation may mention what was changed. Different forms have that in different fields.
    subject = form.get("name") or form.get("key") or form.get("to") or [""]
    return ACTION_CONFIRMATIONS.get(operation, "Done.").format(subject[0])


def _describe_resolution(action: str, resolved: Resolved) -> str:
    """Return the message to show after an operator has told paused durable tasks how to continue (resolved them).

    A durable task pauses when its code no longer matches its step history. ``action`` is the operator's choice. If the
    broker rejected it for some of the tasks, the message gets the prefix that displays it as an error.
    """
    count = pluralize(len(resolved.ids), "task")
    summary = f"Trying {count} again now." if action == "retry" else f"Resolved {count}."
    if not resolved.rejected:
        return summary
    reason = next(iter(resolved.rejected.values()))
    rejected_count = pluralize(len(resolved.rejected), "other task")
    return f"{FLASH_ERROR_PREFIX}{summary} {rejected_count} could not be resolved: {reason}"


RESUBMITTED: Final = "Submitted a new task, which is shown below."
PAST_TENSES: Final = {"cancel": "Cancelled", "retry": "Retried", "purge": "Deleted"}
ACTION_CONFIRMATIONS: Final = {
    "pause_cron": "Schedule {} paused.",
    "resume_cron": "Schedule {} resumed.",
    "drain_worker": "The worker is draining. It will exit after its running tasks finish.",
    "pause_queue": "Queue {} paused.",
    "resume_queue": "Queue {} resumed.",
    "set_queue": "Saved the settings of queue {}.",
    "revoke_key": "API key {} revoked.",
    "transfer_leadership": "{} is now the leader.",
}
