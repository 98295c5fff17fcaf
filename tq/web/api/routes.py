"""The table of all API operations, each with its path, required permissions and equivalent CLI command.

The HTTP routes, the gRPC methods, the OpenAPI document and the web UI's buttons are all derived from this table.
"""

from __future__ import annotations

from typing import Final

from tq.auth.permissions import Permission
from tq.client.models import Job
from tq.web.api import (
    cluster,
    crons,
    durable_tasks,
    groups,
    jobs,
    promises,
    queues,
    sessions,
    signals,
    steps,
    task_stream,
    tasks,
)
from tq.web.api.operations import Operation

SUBMIT, READ, WORK, OPERATE, ADMIN = Permission
SUBMIT_OR_READ: Final = SUBMIT | READ
API_PREFIX: Final = "/api/v1"


def _get_created_status(_result: object) -> int:
    return 201


def _get_job_status(result: object) -> int:
    """Return 201 if the request created a bulk operation, and 200 for a dry run."""
    return 201 if isinstance(result, Job) else 200


OPERATIONS: Final = (
    Operation(
        "POST", "/tasks", tasks.submit_tasks, SUBMIT, "tq submit --type {type}",
        lambda result: 201 if tasks.was_created(result) else 200, (200, 201),
    ),
    Operation("GET", "/tasks", tasks.list_tasks, READ, "tq list"),
    Operation("POST", "/tasks/cancel", jobs.cancel_tasks, OPERATE, "tq cancel", _get_job_status, (200, 201)),
    Operation("POST", "/tasks/retry", jobs.retry_tasks, OPERATE, "tq retry", _get_job_status, (200, 201)),
    Operation("POST", "/tasks/purge", jobs.purge_tasks, OPERATE, "tq purge", _get_job_status, (200, 201)),
    Operation("GET", "/jobs", jobs.list_jobs, READ | OPERATE, "tq jobs"),
    Operation("GET", "/jobs/{id}", jobs.get_job, READ | OPERATE, "tq jobs show {id}"),
    Operation("POST", "/jobs/{id}/stop", jobs.stop_job, OPERATE, "tq jobs stop {id}"),
    Operation("GET", "/tasks/{id}", tasks.get_task, SUBMIT_OR_READ, "tq status {id}"),
    Operation("GET", "/tasks/{id}/result", tasks.get_result, SUBMIT_OR_READ, "tq status {id}"),
    Operation("GET", "/tasks/{id}/explain", tasks.explain_task, SUBMIT_OR_READ, "tq explain {id}"),
    Operation("GET", "/tasks/{id}/steps", steps.list_steps, SUBMIT_OR_READ | WORK, "tq status {id}"),
    Operation("GET", "/tasks/{id}/events", tasks.follow_task, READ, "tq events {id}"),
    Operation("GET", "/tasks/{id}/stream", task_stream.stream_parts, SUBMIT_OR_READ, "tq stream {id}"),
    Operation("POST", "/tasks/{id}/cancel", tasks.cancel_task, SUBMIT, "tq cancel {id}"),
    Operation("POST", "/tasks/{id}/retry", tasks.retry_task, OPERATE, "tq retry {id}"),
    Operation(
        "POST", "/tasks/{id}/run-again", steps.run_task_again, SUBMIT, "tq run-again {id} --from {step}", _get_created_status, (200, 201)
    ),
    Operation("POST", "/tasks/{id}/resolve", durable_tasks.resolve_task, OPERATE, "tq resolve {id} {action}"),
    Operation("GET", "/durable-tasks", durable_tasks.list_durable_tasks, READ),
    Operation("POST", "/tasks/{id}/complete", promises.complete_task, SUBMIT, "tq complete {id} {result}"),
    Operation("POST", "/promises/{name}/{key}", promises.complete_promise, SUBMIT),
    Operation("POST", "/tasks/{id}/signals/{name}", signals.signal_task, SUBMIT, "tq signal {id} {name} {value}"),
    Operation("POST", "/signals/{name}", signals.send_signal, SUBMIT),
    Operation("DELETE", "/tasks/{id}", tasks.purge_task, OPERATE, "tq purge {id}"),
    Operation("GET", "/groups/{id}", groups.get_group, SUBMIT_OR_READ, "tq status {id}"),
    Operation("GET", "/groups/{id}/members", groups.list_members, SUBMIT_OR_READ),
    Operation("GET", "/events", tasks.follow_events, READ, "tq events"),
    Operation("GET", "/queues", queues.list_queues, READ | WORK | OPERATE, "tq queues"),
    Operation("GET", "/queues/{name}", queues.get_queue, READ | WORK | OPERATE, "tq queues"),
    Operation("PUT", "/queues/{name}", queues.set_queue, OPERATE, "tq queues set {name}"),
    Operation("POST", "/queues/{name}/pause", queues.pause_queue, OPERATE, "tq queues pause {name}"),
    Operation("POST", "/queues/{name}/resume", queues.resume_queue, OPERATE, "tq queues resume {name}"),
    Operation("GET", "/scale", queues.get_scale, READ | WORK | OPERATE, "tq queue-depth"),
    Operation("GET", "/failures", cluster.list_failures, READ, "tq failures"),
    Operation("GET", "/crons", crons.list_crons, READ | OPERATE),
    Operation("GET", "/crons/{name}", crons.get_cron, READ | OPERATE),
    Operation("PUT", "/crons/{name}", crons.set_cron, OPERATE),
    Operation("DELETE", "/crons/{name}", crons.remove_cron, OPERATE),
    Operation("POST", "/crons/{name}/run", crons.run_cron, OPERATE, "", _get_created_status, (200, 201)),
    Operation("POST", "/crons/{name}/pause", crons.pause_cron, OPERATE),
    Operation("POST", "/crons/{name}/resume", crons.resume_cron, OPERATE),
    Operation("GET", "/workers", cluster.list_workers, READ | OPERATE, "tq workers"),
    Operation("POST", "/workers/{name}/drain", cluster.drain_worker, OPERATE, "tq workers drain {name}"),
    Operation("GET", "/stats", cluster.get_stats, READ, "tq stats"),
    Operation("GET", "/history", cluster.get_history, READ, "tq history"),
    Operation("GET", "/problems", cluster.list_problems, READ, "tq doctor"),
    Operation("GET", "/cluster", cluster.get_cluster, READ, "tq cluster-status"),
    Operation("POST", "/cluster/transfer", cluster.transfer_leadership, ADMIN, "tq cluster transfer {to}"),
    Operation("GET", "/keys", cluster.list_keys, ADMIN, "tq keys"),
    Operation("POST", "/keys", cluster.create_key, ADMIN, "tq keys create --name {name}", _get_created_status, (201,)),
    Operation("POST", "/keys/{key}/rotate", cluster.rotate_key, ADMIN, "tq keys rotate {key}"),
    Operation("DELETE", "/keys/{key}", cluster.revoke_key, ADMIN, "tq keys revoke {key}"),
    Operation("GET", "/audit", cluster.list_audit, ADMIN, "tq audit"),
    Operation("POST", "/sessions", sessions.open_session, WORK, "", _get_created_status, (201,)),
    Operation("DELETE", "/sessions/{id}", sessions.close_session, WORK),
    Operation("POST", "/sessions/{id}/claims", sessions.claim_tasks, WORK),
    Operation("POST", "/sessions/{id}/results", sessions.report_results, WORK),
    Operation("POST", "/sessions/{id}/heartbeats", sessions.send_heartbeat, WORK),
    Operation("POST", "/sessions/{id}/progress", sessions.report_progress, WORK),
    Operation("POST", "/sessions/{id}/checkpoints", sessions.keep_checkpoint, WORK),
)  # fmt: skip
OPERATIONS_BY_NAME: Final = {operation.name: operation for operation in OPERATIONS}
assert len(OPERATIONS_BY_NAME) == len(OPERATIONS), (
    "operation names must be unique: the web UI and OpenAPI use them as IDs"
)
