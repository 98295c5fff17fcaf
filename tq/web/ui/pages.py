"""The web UI's routes.

A page handler queries the brokers with the visitor's API key and renders HTML. A script in the page requests it again
every two seconds.
"""

from __future__ import annotations

from functools import partial

from starlette.routing import Route

from tq.web.ui.access_pages import create_key, show_audit_log, show_keys, sign_in, sign_out
from tq.web.ui.actions import (
    apply_to_selection,
    complete_promise,
    preview_bulk_action,
    preview_selection,
    run_action,
    send_signal,
)
from tq.web.ui.cluster_pages import show_cluster, show_overview, show_queue, show_queues, show_schedules, show_workers
from tq.web.ui.limit_pages import show_limit, show_limits
from tq.web.ui.resubmit import resubmit_task
from tq.web.ui.site import PageHandler, Site
from tq.web.ui.task_pages import (
    list_completions,
    search,
    show_durable_tasks,
    show_failures,
    show_group,
    show_job,
    show_jobs,
    show_task,
    show_tasks,
)


def build_routes(site: Site) -> list[Route]:
    routes = [Route("/static/{name}", site.serve_static)]
    get_handlers: dict[str, PageHandler] = {
        "/": show_overview,
        "/queues": show_queues,
        "/queues/{name}": show_queue,
        "/limits": show_limits,
        "/limits/{name}": show_limit,
        "/tasks": show_tasks,
        "/tasks/{id}": show_task,
        "/durable": show_durable_tasks,
        "/groups/{id}": show_group,
        "/jobs": show_jobs,
        "/jobs/{id}": show_job,
        "/bulk/{operation}": preview_bulk_action,
        "/selected/{action}": preview_selection,
        "/completions": list_completions,
        "/failures": show_failures,
        "/crons": show_schedules,
        "/workers": show_workers,
        "/cluster": show_cluster,
        "/keys": show_keys,
        "/audit": show_audit_log,
        "/search": search,
    }
    post_handlers: dict[str, PageHandler] = {
        "/do/{operation}": run_action,
        "/selected/{action}": apply_to_selection,
        "/again/{id}": resubmit_task,
        "/answer/{id}": complete_promise,
        "/signal/{id}": send_signal,
        "/keys": create_key,
    }
    for method, handlers in (("GET", get_handlers), ("POST", post_handlers)):
        routes += [Route(path, site.build_endpoint(handler), methods=[method]) for path, handler in handlers.items()]
    routes.append(Route("/login", partial(sign_in, site), methods=["GET", "POST"]))
    routes.append(Route("/logout", partial(sign_out, site), methods=["POST"]))
    return routes
