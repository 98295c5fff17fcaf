"""The web UI's routes, and the permission that each one requires.

A page handler queries the brokers and renders HTML. A script in the page requests it again every two seconds.

An embedded broker trusts the application, so these permissions are all that limits a user of the mounted web UI. A
route that READ allows must therefore change nothing.
"""

from typing import Final

from tq.auth.permissions import Permission
from tq.web.ui.access_pages import create_key, show_audit_log, show_keys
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
from tq.web.ui.payload_forms import edit_payload, resubmit_task
from tq.web.ui.search import search
from tq.web.ui.site import PageRoute
from tq.web.ui.task_pages import (
    download_log,
    list_completions,
    show_durable_tasks,
    show_failures,
    show_group,
    show_job,
    show_jobs,
    show_task,
    show_tasks,
)
from tq.web.ui.workflow_page import show_workflow

READ, SUBMIT, OPERATE, ADMIN = Permission.READ, Permission.SUBMIT, Permission.OPERATE, Permission.ADMIN

ROUTES: Final = (
    PageRoute("GET", "/", show_overview, READ, "Overview"),
    PageRoute("GET", "/queues", show_queues, READ, "Queues"),
    PageRoute("GET", "/queues/{name}", show_queue, READ),
    PageRoute("GET", "/limits", show_limits, READ, "Limits"),
    PageRoute("GET", "/limits/{name}", show_limit, READ),
    PageRoute("GET", "/tasks", show_tasks, READ, "Tasks"),
    PageRoute("GET", "/tasks/{id}", show_task, READ),
    PageRoute("GET", "/tasks/{id}/log", download_log, READ),
    PageRoute("GET", "/workflows/{id}", show_workflow, READ),
    PageRoute("GET", "/durable", show_durable_tasks, READ, "Durable tasks"),
    PageRoute("GET", "/groups/{id}", show_group, READ),
    PageRoute("GET", "/jobs", show_jobs, READ),
    PageRoute("GET", "/jobs/{id}", show_job, READ),
    PageRoute("GET", "/completions", list_completions, READ),
    PageRoute("GET", "/failures", show_failures, READ, "Failures"),
    PageRoute("GET", "/crons", show_schedules, READ, "Schedules"),
    PageRoute("GET", "/workers", show_workers, READ, "Workers"),
    PageRoute("GET", "/cluster", show_cluster, READ, "Cluster"),
    PageRoute("GET", "/search", search, READ),
    PageRoute("GET", "/bulk/{operation}", preview_bulk_action, OPERATE),
    PageRoute("GET", "/selected/{action}", preview_selection, OPERATE),
    PageRoute("POST", "/selected/{action}", apply_to_selection, OPERATE),
    PageRoute("POST", "/do/{operation}", run_action, SUBMIT | OPERATE | ADMIN),
    PageRoute("POST", "/edit/{id}", edit_payload, OPERATE),
    PageRoute("POST", "/again/{id}", resubmit_task, SUBMIT),
    PageRoute("POST", "/answer/{id}", complete_promise, SUBMIT),
    PageRoute("POST", "/signal/{id}", send_signal, SUBMIT),
    PageRoute("GET", "/keys", show_keys, ADMIN, "API keys"),
    PageRoute("POST", "/keys", create_key, ADMIN),
    PageRoute("GET", "/audit", show_audit_log, ADMIN, "Audit log"),
)
