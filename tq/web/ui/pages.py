"""The page: one function for each page, and one for all buttons.

A screen asks the brokers with the visitor's key and is rendered here; its script asks for it again. A button is a form
that names an operation of the table, so it works without any script, and may do what the key may.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, TypeVar
from urllib.parse import quote, unquote, urlencode, urlsplit

import attrs
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from tq.auth import api_keys
from tq.auth.permissions import ALL, ROLES, from_names, names_of
from tq.client import celery_tasks
from tq.client.filters import Filters
from tq.client.models import History, Job, QueueInfo, TaskInfo
from tq.client.operations.api_keys import Change, Visitor
from tq.client.specs import CONTENT_TYPE_DEFAULT, Retry, TaskSpec
from tq.errors import NotFound, PermissionDenied, TqError, Unauthenticated, Unsupported, WrongHost, check_leak
from tq.model.enums import RUN_AGAIN_HEADER
from tq.model.task_spec import JSON
from tq.observability.diagnostics import build_group_filter, list_problems
from tq.observability.node_diagnostics import Problem, list_newcomers
from tq.system import RealRandom
from tq.util.redact import mask_secrets
from tq.web.api import crons, jobs, queues, steps, tasks
from tq.web.api.http import HttpApi, read_form
from tq.web.api.idempotency import apply_form_token
from tq.web.api.routes import API_PREFIX, OPERATIONS_BY_NAME
from tq.web.overview import LEADER_TIMEOUT_S, fetch_or_none, fetch_overview, gather
from tq.web.request_context import RequestContext
from tq.web.svg import charts
from tq.web.ui import group_page, promise_form
from tq.web.ui.health_summary import (
    DATA_IS_SAFE,
    OUTAGES,
    capitalize_first,
    compute_metrics,
    describe_fault_tolerance,
    pluralize,
    select_top_problems,
    summarize_health,
)
from tq.web.ui.render import Renderer, build_cli_command, strip_state
from tq.web.ui.suggestions import suggest_actions, suggest_first_submission
from tq.web.ui.truncate import LINE_END, to_editable_text

PAGE_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; "
        "frame-ancestors 'none'; base-uri 'none'"
    ),
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
NAV: Final = (
    ("/", "Overview"),
    ("/queues", "Queues"),
    ("/tasks", "Tasks"),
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
"""For what the leader alone can answer, where nothing can be shown without it."""
QUEUES_SHOWN: Final = 100
ROWS_SHOWN: Final = 100
RUNNING_SCANNED_MAX: Final = 500
"""Among these the one is sought that a worker runs longest."""
CHANGES_SHOWN: Final = 5
PROBLEMS_SHOWN: Final = 5
FORM_TOKEN_FIELD: Final = "once"
"""Field of a form, and what stands for it in the templates: another one each time the page is shown."""
FLASH_COOKIE: Final = "tq_said"
"""Cookie with what became of a button, for the next page."""
FLASH_BYTES_MAX: Final = 600
"""nginx takes 4 KiB of headers, and an escaped byte has three."""
SEE_OTHER: Final = 303
STATIC_HEADERS: Final = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
BULK_ACTIONS: Final = {
    "retry_tasks": ("Retry", "The tasks will run again, with their attempt counts reset."),
    "cancel_tasks": ("Cancel", "Running tasks will be asked to stop. All other tasks will be cancelled immediately."),
    "purge_tasks": (
        "Delete",
        "The tasks will be deleted with their payloads, results and attempts. This cannot be undone.",
    ),
}
ERROR_TITLES: Final = {
    "UNAVAILABLE": "The cluster is unavailable",
    "NOT_FOUND": "Not found",
    "PERMISSION_DENIED": "Permission denied",
}


@attrs.frozen
class PageRequest:
    """What a function of a screen gets."""

    request: Request
    context: RequestContext
    visitor: Visitor
    credential: str | None


T = TypeVar("T")
PageHandler = Callable[[PageRequest], Awaitable[Response]]


class Pages:
    def __init__(self, api: HttpApi, renderer: Renderer) -> None:
        self._api = api
        self._renderer = renderer
        self._home_path = f"{renderer.root}/"
        self._cluster_name = ""  # of the cluster, as soon as somebody has said it

    def build_routes(self) -> list[Route]:
        found = [Route("/static/{name}", self._serve_static)]
        screens: dict[str, PageHandler] = {
            "/": self._show_overview,
            "/queues": self._show_queues,
            "/queues/{name}": self._show_queue,
            "/tasks": self._show_tasks,
            "/tasks/{id}": self._show_task,
            "/groups/{id}": self._show_group,
            "/jobs": self._show_jobs,
            "/jobs/{id}": self._show_job,
            "/bulk/{operation}": self._preview_bulk_action,
            "/failures": self._show_failures,
            "/crons": self._show_schedules,
            "/workers": self._show_workers,
            "/cluster": self._show_cluster,
            "/keys": self._show_keys,
            "/audit": self._show_audit_log,
            "/search": self._search,
        }
        changes: dict[str, PageHandler] = {
            "/do/{operation}": self._run_action,
            "/again/{id}": self._resubmit_task,
            "/answer/{id}": self._complete_promise,
            "/keys": self._create_key,
        }
        for method, shows in (("GET", screens), ("POST", changes)):
            found += [Route(path, self._build_endpoint(show), methods=[method]) for path, show in shows.items()]
        found.append(Route("/login", self._sign_in, methods=["GET", "POST"]))
        found.append(Route("/logout", self._sign_out, methods=["POST"]))
        return found

    # ---- what all have in common ---------------------------------------------------------------------

    def _build_endpoint(self, show: PageHandler) -> Callable[[Request], Awaitable[Response]]:
        async def endpoint(request: Request) -> Response:
            try:
                self._api.check_page_request(request)
                check_leak(unquote(_get_raw_path(request)))
                key = self._api.get_credential(request)
                async with AsyncExitStack() as stack:
                    context = await self._api.open_context(stack, key, request)
                    return await show(PageRequest(request, context, await _identify_visitor(context), key))
            except Unauthenticated:
                return self._redirect(f"/login?{urlencode({'next': self._get_return_path(request)})}")
            except TqError as error:
                return self.show_error(request, error)

        return endpoint

    def _get_return_path(self, request: Request) -> str:
        """Where somebody is: of a button, the screen that it stands on."""
        if request.method == "GET":
            return _get_masked_path(request)
        before = urlsplit(request.headers.get("referer", ""))
        return _sanitize_redirect(
            before.path.removeprefix(self._renderer.root) + (f"?{before.query}" if before.query else "")
        )

    def show_not_found(self, request: Request) -> Response:
        """Of an address that nothing is at."""
        path = request.url.path
        if path.endswith("/"):
            return self._redirect(_sanitize_redirect(path.rstrip("/") or "/"))
        return self.show_error(request, NotFound("no page exists at this address"), title="Page not found")

    def show_error(self, request: Request, error: TqError, search_text: str = "", title: str = "") -> Response:
        """look_for: what may stand in the arguments of tasks."""
        title = title or ERROR_TITLES.get(error.code, "The request failed")
        values = {"title": title, "error": error, "hint": "", "search_text": search_text}
        if error.code == "UNAVAILABLE":
            values["hint"] = f"This page retries automatically. {DATA_IS_SAFE}"
        return self._render(request, None, "error.html", error.status, **values)

    def _render(
        self, request: Request, page: PageRequest | None, template: str, status: int = 200, **values: Any
    ) -> Response:
        """Render a template with ``values`` and the variables that every page needs, and consume the flash message.

        ``page`` is None for the sign-in page and for error pages, which are rendered without a broker connection.
        """
        permissions = ALL if page is None else from_names(page.visitor.permissions)

        def can(operation: str) -> bool:
            return bool(OPERATIONS_BY_NAME[operation].permissions & permissions)

        flash = unquote(request.cookies.get(FLASH_COOKIE, ""))
        is_refresh = "x-refresh" in request.headers
        credential = None if page is None else page.credential
        common_values = {
            "section": _get_nav_section(request.url.path),
            "current_path": _get_masked_path(request),
            "can": can,
            "has_nav": template != "login.html",
            "nav": [(path, label) for path, label in NAV if path not in ADMIN_PATHS or can("list_keys")],
            "has_login": credential is not None and credential == self._api.logins.find_login(request.cookies),
            "source": {"name": self._cluster_name, "node": ""} if page is not None or self._cluster_name else None,
            "form_token": "" if page is None else page.context.client.new_ids(1)[0],
            "flash": "" if is_refresh else flash.removeprefix("!"),
            "is_flash_error": flash.startswith("!"),
            "severity": None,
        }
        html = self._renderer.render(template, **(common_values | values))
        response = Response(html, status, PAGE_HEADERS, "text/html; charset=utf-8")
        if flash and not is_refresh:
            response.delete_cookie(FLASH_COOKIE, self._home_path)
        return response

    def _redirect(self, address: str) -> Response:
        """address: of ours, as a request has it."""
        return RedirectResponse(self._renderer.root + address, SEE_OTHER)

    def _redirect_with_flash(self, address: str, said: str) -> Response:
        response = self._redirect(address)
        short = said.encode()[:FLASH_BYTES_MAX].decode(errors="ignore")
        response.set_cookie(FLASH_COOKIE, quote(short), path=self._home_path, httponly=True, samesite="lax", max_age=60)
        return response

    async def _serve_static(self, request: Request) -> Response:
        found = self._renderer.static_files.get(request.path_params["name"])
        if found is None:
            return Response(status_code=404)
        return Response(found[1], headers=STATIC_HEADERS, media_type=found[0])

    def _record_cluster_info(self, status: Mapping[str, Any]) -> dict[str, Any]:
        self._cluster_name = str(status["cluster"]["name"])
        return {"name": self._cluster_name, "node": status["cluster"]["answered_by"]}

    # ---- screens -------------------------------------------------------------------------------------

    async def _show_overview(self, page: PageRequest) -> Response:
        found = await fetch_overview(page.context)
        now = compute_metrics(found)
        said = summarize_health(found, now)
        changes = await self._fetch_recent_changes(page)
        first = select_top_problems(found.problems, PROBLEMS_SHOWN)
        return self._render(
            page.request,
            page,
            "overview.html",
            health=said,
            top_problems=first,
            other_problems=[one for one in found.problems if one not in first],
            metrics=now,
            chart=None if found.history is None else charts.build_chart(found.history),
            queues=_sort_by_wait(found.queues),
            workers=found.workers,
            cluster=found.status,
            cluster_summary=describe_fault_tolerance(found.status["may_lose"]),
            source=self._record_cluster_info(found.status),
            recent_rates=_get_recent_rates(found.history),
            severity=said.severity,
            changes=changes,
            first_submit=suggest_first_submission(found.workers),
        )

    async def _fetch_recent_changes(self, page: PageRequest) -> Sequence[Change]:
        """The last ones, for who may see them."""
        if not OPERATIONS_BY_NAME["list_audit"].permissions & from_names(page.visitor.permissions):
            return ()
        client = page.context.client
        found = await page.context.cache.get_or_fetch(
            "changes", lambda: fetch_or_none(client.audit(limit=CHANGES_SHOWN, timeout=LEADER_TIMEOUT_S))
        )
        return found or ()

    async def _show_queues(self, page: PageRequest) -> Response:
        client = page.context.client
        found, workers, history = await gather(
            client.queues,
            lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.history(timeout=LEADER_TIMEOUT_S)),
        )
        name = page.request.query_params.get("name", "").strip()
        named_so = [queue for queue in _sort_by_wait(found) if name.casefold() in queue.name.casefold()]
        skip = _get_int_parameter(page.request, "skip")
        return self._render(
            page.request,
            page,
            "queues.html",
            queues=named_so[skip : skip + QUEUES_SHOWN],
            skip=skip,
            total=len(named_so),
            name=name,
            has_any=bool(found),
            workers=workers,
            recent_rates=_get_recent_rates(history),
        )

    async def _show_queue(self, page: PageRequest) -> Response:
        request, client = page.request, page.context.client
        name = request.path_params["name"]
        if name == "~":
            name = request.query_params.get("name", "")
        found, workers, history = await gather(
            lambda: queues.find_queue(page.context, name),
            lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.history(queue=name, timeout=LEADER_TIMEOUT_S)),
        )
        queue = found or QueueInfo(name)
        return self._render(
            request,
            page,
            "queue.html",
            queue=queue,
            workers=workers,
            chart=None if history is None else charts.build_chart(_filter_marks(history, name)),
            problems=[problem for problem in list_problems(HEALTHY_STATUS, [queue], workers) if problem.code != "dead"],
            run_times=() if history is None else history.run_times,
        )

    async def _show_tasks(self, page: PageRequest) -> Response:
        request = page.request
        given = {name: value for name, value in request.query_params.multi_items() if value}
        within = given.pop("within", "")
        if within:
            seconds = tasks.FILTER["older_than"].parse("within", [within])
            given["created_since"] = str(self._api.now_s() - seconds)
        arguments = OPERATIONS_BY_NAME["list_tasks"].parse_form(
            {"limit": [str(TASKS_SHOWN)], **_expand_repeated_parameters(request, given)}
        )
        found = await tasks.list_tasks(page.context, **arguments)
        items = await _add_errors(page.context, found.items)
        bare = {name: value for name, value in given.items() if name not in ("cursor", "limit", "created_since")}
        if within:
            bare["within"] = within
        filters = {name: text for name, text in bare.items() if name not in ("oldest_first", "within")}
        states = request.query_params.getlist("state")
        return self._render(
            request,
            page,
            "tasks.html",
            tasks=items,
            next=found.next,
            looked_until=found.looked_until,
            within=within,
            oldest_first="oldest_first" in given,
            filters={**dict.fromkeys(tasks.FILTER), **filters},
            has_filter=bool(bare),
            states=_build_state_links(bare, states),
            query=urlencode(bare),
            query_next=urlencode({**bare, "cursor": found.next or ""}),
        )

    async def _show_task(self, page: PageRequest) -> Response:
        id = tasks.UUID.validate("id", page.request.path_params["id"])
        client = page.context.client
        task, explained, remembered = await gather(
            lambda: tasks.get_task(page.context, id),
            lambda: client.explain(id),
            lambda: steps.load_step_table(page.context, id, self._api.now_s()),
        )
        if task.members is not None:
            return self._redirect(f"/groups/{id}")
        has_worker = explained.facts.get("has_worker")
        workers = await fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)) if has_worker is False else None
        return self._render(
            page.request,
            page,
            "task.html",
            task=task,
            explanation=_shorten_explanation(task, explained.why),
            payload_text=_get_editable_payload(task),
            suggestions=suggest_actions(explained.facts, workers),
            steps=remembered,
            promise_form=promise_form.build_form(task),
            is_undone=explained.facts.get("is_undone", False),
            refused_undos={id: why for id, _type, why in explained.facts.get("refused_undos", ())},
        )

    async def _show_group(self, page: PageRequest) -> Response:
        request = page.request
        id = tasks.UUID.validate("id", request.path_params["id"])
        found = await group_page.load_page(
            page.context,
            id,
            request.query_params.get("cursor"),
            self._api.now_s(),
            is_refresh="x-refresh" in request.headers,
        )
        return self._render(request, page, "group.html", **found)

    async def _show_jobs(self, page: PageRequest) -> Response:
        found = await page.context.client.jobs(limit=JOBS_SHOWN)
        return self._render(page.request, page, "jobs.html", jobs=found)

    async def _show_job(self, page: PageRequest) -> Response:
        """of: how many tasks the dry run has counted."""
        request = page.request
        job = await jobs.get_job(page.context, tasks.UUID.validate("id", request.path_params["id"]))
        most = _get_int_parameter(request, "of")
        return self._render(
            request, page, "job.html", job=job, maximum=most and max(most, job.done), action=PAST_TENSES[job.verb]
        )

    async def _show_failures(self, page: PageRequest) -> Response:
        groups = await page.context.client.failures()
        shown, part = _paginate(page.request, groups)
        filters = [urlencode(build_group_filter(group)) for group in shown]
        return self._render(
            page.request, page, "failures.html", groups=list(zip(shown, filters, strict=True)), pagination=part
        )

    async def _show_schedules(self, page: PageRequest) -> Response:
        asked = page.request.query_params
        return self._render(
            page.request,
            page,
            "crons.html",
            **await crons.load_page(page.context, asked.get("name", "").strip(), asked.get("after", "")),
        )

    async def _show_workers(self, page: PageRequest) -> Response:
        found = await fetch_or_none(page.context.client.workers(timeout=LEADER_TIMEOUT_S))
        workers, part = _paginate(page.request, sorted(found or (), key=lambda worker: worker.name))
        running = await page.context.client.list(state="running", oldest_first=True, limit=RUNNING_SCANNED_MAX)
        longest: dict[str, TaskInfo] = {}
        for task in sorted(running.tasks, key=lambda task: task.started_at or 0.0):
            longest.setdefault(task.worker or "", task)
        return self._render(
            page.request,
            page,
            "workers.html",
            workers=None if found is None else workers,
            longest=longest,
            pagination=part,
        )

    async def _show_cluster(self, page: PageRequest) -> Response:
        status = await page.context.client.cluster_status()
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
        """The first that fits: an id, a queue, a type, an error."""
        text = page.request.query_params.get("q", "").strip()
        client = page.context.client
        digits = text.replace("-", "").lower()
        if len(digits) >= ID_DIGITS_MIN and all(mark in "0123456789abcdef" for mark in digits):
            found = (await client.list(id_prefix=text, limit=2)).tasks
            if len(found) == 1:
                return self._redirect(f"/tasks/{found[0].id}")
            if found:
                return RedirectResponse(self._renderer.tasks_url(id_prefix=text), SEE_OTHER)
        if any(queue.name == text for queue in await client.queues()):
            return RedirectResponse(self._renderer.queue_url(text), SEE_OTHER)
        by_name: list[Filters] = [{"type": text}, {"error": text}] if text else []
        for found_by in by_name:
            if (await client.list(limit=1, **found_by)).tasks:
                return RedirectResponse(self._renderer.tasks_url(**found_by), SEE_OTHER)
        nothing = NotFound(f"no task ID, queue, task type or error class matches {text[:100]!r}")
        return self.show_error(page.request, nothing, search_text=text, title="No results")

    # ---- buttons -------------------------------------------------------------------------------------

    async def _preview_bulk_action(self, page: PageRequest) -> Response:
        """What a button for many would do, before it does it."""
        request = page.request
        name = request.path_params["operation"]
        if name not in BULK_ACTIONS:
            raise NotFound("the web UI has no action at this address")
        given = {key: value for key, value in request.query_params.multi_items() if value}
        within = given.pop("within", "")
        if within:
            given["created_since"] = str(self._api.now_s() - tasks.FILTER["older_than"].parse("within", [within]))
        given.pop("oldest_first", None)
        operation = OPERATIONS_BY_NAME[name]
        dry = await operation.handler(
            page.context, **operation.parse_form({**_expand_repeated_parameters(request, given), "dry_run": ["true"]})
        )
        word, effect = BULK_ACTIONS[name]
        options = " ".join(
            f"--{CLI_OPTION_NAMES.get(key, key)} {quote_argument(value)}" for key, value in given.items()
        )
        return self._render(
            request,
            page,
            "bulk.html",
            preview=dry,
            action=word,
            effect=effect,
            operation=name,
            fields=list(given.items()) + ([] if dry.as_of is None else [("as_of", dry.as_of)]),
            back=f"/tasks?{urlencode(given)}",
            command_line=f"{operation.command} {options}",
        )

    async def _run_action(self, page: PageRequest) -> Response:
        form = await read_form(page.request)
        operation = OPERATIONS_BY_NAME.get(page.request.path_params["operation"])
        if operation is None or operation.method == "GET":
            raise NotFound("the web UI has no action at this address")
        back = _sanitize_redirect(form.pop("back", ["/"])[0])
        counted = form.pop("of", ["0"])[0]
        once = form.pop(FORM_TOKEN_FIELD, [""])[0]
        try:
            arguments = operation.parse_form(form)
            client = apply_form_token(page.context.client, once, operation.name, arguments)
            answer = await operation.handler(attrs.evolve(page.context, client=client), **arguments)
            said = _describe_outcome(operation.name, form, answer)
            if isinstance(answer, Job) and not answer.finished and answer.started_at is not None:
                return self._redirect(f"/jobs/{answer.operation}?{urlencode({'of': counted})}")
        except (PermissionDenied, Unauthenticated):
            raise
        except TqError as error:
            said = f"!{capitalize_first(error.message)}"
        if operation.name == "purge_task" and not said.startswith("!"):
            back = "/tasks"
        if operation.name == "run_task_again" and not said.startswith("!"):
            back = f"/tasks/{answer.id}"
        return self._redirect_with_flash(back, said)

    async def _resubmit_task(self, page: PageRequest) -> Response:
        form = await read_form(page.request)
        before: TaskInfo = await page.context.client.get(page.request.path_params["id"])
        payload = before.payload or b""
        shown = _get_editable_payload(before)
        if before.celery is not None and shown is not None:
            try:
                payload = celery_tasks.build_resubmission(payload, form.get("payload", [shown])[0].encode())
            except ValueError as error:
                return self._redirect_with_flash(
                    f"/tasks/{before.id}", f"!The task was not submitted, because the arguments are invalid: {error}."
                )
        elif "payload" in form and shown is not None:
            text = form["payload"][0].replace("\r\n", "\n")  # browsers write line ends as they like
            if text != LINE_END.sub("\n", shown):
                try:
                    if before.content_type == JSON:
                        json.loads(text)
                except ValueError as error:
                    return self._redirect_with_flash(
                        f"/tasks/{before.id}",
                        f"!The task was not submitted, because the payload is not valid JSON: {error}.",
                    )
                payload = text.replace("\n", next(iter(LINE_END.findall(shown)), "\n")).encode()
        headers = {name: text for name, text in before.headers.items() if name != RUN_AGAIN_HEADER}
        spec = TaskSpec(
            before.type,
            payload,
            before.queue,
            before.priority,
            tags=before.tags,
            headers=headers,
            timeout=before.timeout,
            retry=None if before.attempts_max is None else Retry(before.attempts_max),
            content_type=before.content_type or CONTENT_TYPE_DEFAULT,
        )
        made = await apply_form_token(
            page.context.client, form.get(FORM_TOKEN_FIELD, [""])[0], "again", {"spec": spec}
        ).submit_spec(spec)
        return self._redirect_with_flash(f"/tasks/{made.id}", RESUBMITTED)

    async def _complete_promise(self, page: PageRequest) -> Response:
        """To a question of a function."""
        client = page.context.client
        asked: TaskInfo = await client.get(page.request.path_params["id"], parts=0)
        back = f"/tasks/{asked.id}"
        try:
            answer = promise_form.parse_form(
                promise_form.build_fields(promise_form.get_result_schema(asked)), await read_form(page.request)
            )
            is_new = await client.complete(asked.id, tasks.encode_json(answer), content_type=JSON)
        except TqError as error:
            return self._redirect_with_flash(back, f"!{capitalize_first(error.message)}")
        return self._redirect_with_flash(
            back, "Promise completed." if is_new else "The promise was already completed with this result."
        )

    # ---- keys ----------------------------------------------------------------------------------------

    async def _show_keys(self, page: PageRequest, made: Any = None) -> Response:
        keys = await page.context.client.list_keys(timeout=LIST_KEYS_TIMEOUT_S)
        roles = [(role, ", ".join(names_of(permissions))) for role, permissions in ROLES.items()]
        return self._render(
            page.request,
            page,
            "keys.html",
            keys=list(reversed(keys)),
            new_key=made,
            roles=roles,
            next_key=api_keys.new(RealRandom()).text,
        )

    async def _create_key(self, page: PageRequest) -> Response:
        """Who clicks twice must not lose what the first answer would have shown: so the form has the key already."""
        form = await read_form(page.request)
        key = form.pop("key", [None])[0]
        made = await page.context.client.create_key(**OPERATIONS_BY_NAME["create_key"].parse_form(form), key=key)
        return await self._show_keys(page, made)

    async def _sign_in(self, request: Request) -> Response:
        next_ = _sanitize_redirect(request.query_params.get("next", "/"))
        refusal = ""
        try:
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
            refusal = capitalize_first(error.message)
        return self._render(request, None, "login.html", 401 if refusal else 200, login_error=refusal, next=next_)

    async def _sign_out(self, request: Request) -> Response:
        try:
            self._api.check_page_request(request)
        except TqError as error:
            return self.show_error(request, error)
        response = self._redirect("/login")
        self._api.logins.delete_cookie(request.cookies, response)
        return response


def _is_secure(request: Request) -> bool:
    """Whether the browser came over HTTPS, also if a proxy keeps that to itself."""
    return request.url.scheme == "https" or request.headers.get("origin", "").startswith("https:")


def is_page_request(request: Request) -> bool:
    return not request.url.path.startswith(f"{API_PREFIX}/") and "text/html" in request.headers.get("accept", "")


ID_DIGITS_MIN: Final = 6
JOBS_SHOWN: Final = 100
HEALTHY_STATUS: Final[dict[str, Any]] = {"cluster": {"leader": "?"}, "nodes": [{"id": "?", "reachable": True}]}
"""For the problems of queues alone."""
CLI_OPTION_NAMES: Final = {
    "id_prefix": "id",
    "created_since": "since",
    "created_until": "until",
    "ended_until": "older-than",
}
"""Filters that have another name on the command line."""


def quote_argument(value: str) -> str:
    return build_cli_command("get_task", {"id": value}).removeprefix("tq status ")


async def _identify_visitor(context: RequestContext) -> Visitor:
    try:
        return await context.client.who_am_i()
    except Unsupported:  # an older broker: it refuses by itself what may not be
        return Visitor("", tuple(names_of(ALL)))


PART_RESULT: Final = 2
"""What has the last error."""


async def _add_errors(context: RequestContext, found: Sequence[TaskInfo]) -> list[TaskInfo]:
    """Lists come without errors, and of dead tasks that is what one wants to see."""

    async def full(task: TaskInfo) -> TaskInfo:
        try:
            return attrs.evolve(task, error=(await context.client.get(task.id, parts=PART_RESULT)).error)
        except NotFound:  # purged meanwhile
            return task

    dead = [task for task in found if task.state == "dead"]
    by_id = {task.id: task for task in await gather(*[partial(full, task) for task in dead])}
    return [by_id.get(task.id, task) for task in found]


def _get_editable_payload(task: TaskInfo) -> str | None:
    """What can be changed before it runs again: the payload, of Celery's tasks the arguments. None: nothing."""
    if task.celery is None:
        return to_editable_text(task.payload or b"", task.content_type)
    arguments = celery_tasks.extract_arguments(task.payload or b"")
    return None if arguments is None else to_editable_text(arguments, JSON)


def _shorten_explanation(task: TaskInfo, text: str) -> str:
    """Without what stands beside it: the state, and the last error."""
    return strip_state(task.state, text).partition("; last error: ")[0]


def _get_recent_rates(history: History | None) -> dict[str, tuple[float, float, float]]:
    return {} if history is None else history.lately


def _filter_marks(history: History, queue: str) -> History:
    """Without what happened to other queues."""
    return attrs.evolve(history, marks=tuple(mark for mark in history.marks if mark.facts.get("queue", queue) == queue))


def _sort_by_wait(found: Sequence[QueueInfo]) -> list[QueueInfo]:
    """Those that wait longest first; then by name."""
    return sorted(found, key=lambda queue: (-queue.oldest_ready_age if queue.pending_total else 0.0, queue.name))


def _build_state_links(given: Mapping[str, str], chosen: Sequence[str]) -> list[tuple[str, str, bool]]:
    """``(name, query, whether it is chosen)``: each a link that keeps the other filters."""
    others = {name: value for name, value in given.items() if name != "state"}
    found = [("all", urlencode(others), not any(chosen))]
    return found + [(name, urlencode({"state": name, **others}), name in chosen) for name in STATES_SHOWN]


STATES_SHOWN: Final = (
    "pending",
    "running",
    "scheduled",
    "waiting",
    "completed",
    "dead",
    "cancelled",
    "expired",
    "skipped",
)


def _summarize_cluster(status: Mapping[str, Any], problems: Sequence[Problem]) -> str:
    for problem in problems:
        if problem.code in OUTAGES:
            return f"Unavailable. {OUTAGES[problem.code][0]}"
    health = "Degraded" if any(problem.urgency == "now" for problem in problems) else "Healthy"
    leader = status["cluster"]["leader"]
    if len(status["nodes"]) == 1:
        return f"{health}. {leader} is the only node."
    return f"{health}. Leader: {leader}. {describe_fault_tolerance(status['may_lose'])}"


def _paginate(request: Request, rows: Sequence[T]) -> tuple[Sequence[T], dict[str, int]]:
    """What a screen shows of them, and where that is."""
    skip = _get_int_parameter(request, "skip")
    if skip >= len(rows):  # there are fewer now
        skip = 0
    shown = rows[skip : skip + ROWS_SHOWN]
    return shown, {"skip": skip, "end": skip + len(shown), "total": len(rows)}


def _get_int_parameter(request: Request, name: str) -> int:
    """Of the address; 0 for what is none."""
    text = request.query_params.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= DIGITS_MAX else 0


DIGITS_MAX: Final = 12


def _get_nav_section(path: str) -> str:
    """Under which address of NAV a page is found."""
    first = "/" + path.split("/")[1]
    return "/tasks" if first in ("/groups", "/jobs", "/bulk") else first


def _get_masked_path(request: Request) -> str:
    """For links, which must not carry on a key that somebody has pasted."""
    return mask_secrets(_get_raw_path(request))


def _get_raw_path(request: Request) -> str:
    return request.url.path + (f"?{request.url.query}" if request.url.query else "")


def _sanitize_redirect(address: str) -> str:
    """A path of ours; browsers take two slashes, or a backslash, for another host."""
    return (
        address if address.startswith("/") and not address.startswith(("//", "/\\")) and address.isprintable() else "/"
    )


def _expand_repeated_parameters(request: Request, given: Mapping[str, str]) -> dict[str, list[str]]:
    """With each value of those that were given several times."""
    return {
        name: [text for text in request.query_params.getlist(name) if text] or [value] for name, value in given.items()
    }


def _describe_outcome(name: str, form: Mapping[str, list[str]], answer: Any) -> str:
    """What a button has done, in a sentence."""
    if isinstance(answer, Job):
        if name == "stop_job":
            return "Bulk operation stopped." if answer.end == "stopped" else "The bulk operation had already finished."
        many = f"{PAST_TENSES[answer.verb]} {pluralize(answer.done, 'task')}"
        return f"{many}." if answer.finished else f"{many}. More tasks match, so repeat the action."
    if name == "run_task_again":
        return RESUBMITTED
    if isinstance(answer, tasks.State):
        return f"The task is now {answer.state}." if name != "purge_task" else "Task deleted."
    if name == "run_cron":
        return "Submitted the schedule's task."
    about = form.get("name") or form.get("key") or form.get("to") or [""]
    return ACTION_CONFIRMATIONS.get(name, "Done.").format(about[0])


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
