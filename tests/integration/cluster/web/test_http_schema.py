"""Requests generated from the OpenAPI document.

Valid requests must be accepted, invalid requests must be rejected, and responses must match their schemas.
"""

import os
from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from schemathesis import GenerationMode
from schemathesis.core import NOT_SET

from tests.integration.cluster.http import API, WebServer, start_web_server
from tests.integration.cluster.processes import Broker, Sandbox
from tq.web.api.http import FORM_TYPE
from tq.web.api.routes import OPERATIONS

EXAMPLES = 150 if os.environ.get("TQ_LONG") else 12
EXCLUDED = {"follow_events", "follow_task", "stream_parts", "transfer_leadership", "set_cron"}
"""Operations that cannot be tested here. Streams never end, a single node cannot transfer leadership, and a schema
cannot describe valid cron expressions.
"""

CONSTRAINED_FIELDS = {
    "submit_tasks": "depends_on",
    "create_key": "queues",
    "complete_task": "error",
    "complete_promise": "error",
}
"""Fields with constraints that a schema cannot express. Dependencies must exist, an admin key cannot be restricted to
queues, and an error excludes a result.
"""

LEASE_OPERATIONS = {"report_results", "send_heartbeat", "report_progress", "keep_checkpoint"}
FENCE_MAX = 2**63 - 1


def constrain_limits(task: Any) -> None:
    """Keep a task within two keyed limits, which a schema cannot express."""
    if isinstance(task, dict) and task.get("limits"):
        task["limits"] = task["limits"][:1]
        task.pop("rate_key", None)
        task.pop("rate", None)


def constrain_start(task: Any) -> None:
    """Keep a task's time limits from ending before it is due, which a schema cannot express."""
    if isinstance(task, dict) and (task.get("deadline") or task.get("expires_in")):
        for name in ("delay", "not_before", "debounce"):
            task.pop(name, None)


def constrain_fences(body: dict[str, Any]) -> None:
    """Keep fencing tokens within a signed 64-bit integer. They are strings, for which a schema has no maximum."""
    for lease in body.get("results") or body.get("tasks") or [body]:
        if "fence" in lease and int(lease["fence"]) > FENCE_MAX:
            lease["fence"] = str(FENCE_MAX)


def constrain_signal(body: dict[str, Any]) -> None:
    """Apply the rules of ``send_signal`` that its schema cannot express: one receiver, and one form of the value."""
    body.pop("idempotency_key", None)
    if body.get("value") is not None:
        body.pop("value_base64", None)
        body.pop("content_type", None)
    elif body.get("value_base64") is not None:
        body["content_type"] = "application/octet-stream"  # Otherwise the bytes must be JSON.
    else:
        body.pop("content_type", None)
    if body.get("start") is None:
        body["unique"] = body.get("unique") or "key"
        return
    body.pop("unique", None)
    body["start"] = {name: value for name, value in body["start"].items() if name not in ("depends_on", "promise")}
    body["start"]["unique"] = "key"


def constrain_update(body: dict[str, Any]) -> None:
    """Make an update change something, and give it at most one due time."""
    if body.get("not_before") is not None:
        body.pop("delay", None)
    elif body.get("delay") is None and body.get("priority") is None:
        body["delay"] = 0


BODY_CONSTRAINTS = {
    "send_signal": constrain_signal,
    "update_task": constrain_update,
    "update_unique_task": constrain_update,
}


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox, shared_broker: Broker) -> WebServer:
    return start_web_server(shared_sandbox, shared_broker)


@pytest.fixture(scope="module")
def operations(web: WebServer) -> dict[str, Any]:
    schema = schemathesis.openapi.from_url(f"http://{web.address}{API}/openapi.json")
    parsed = [result.ok() for result in schema.get_all_operations()]
    return {operation.definition.raw["operationId"]: operation for operation in parsed}


@pytest.mark.parametrize("mode", GenerationMode, ids=lambda mode: mode.name.lower())
@pytest.mark.parametrize("name", [operation.name for operation in OPERATIONS if operation.name not in EXCLUDED])
def test_operation_conforms_to_the_openapi_document(
    operations: dict[str, Any], name: str, mode: GenerationMode
) -> None:
    @given(case=operations[name].as_strategy(generation_mode=mode))
    @settings(
        max_examples=EXAMPLES,
        derandomize=True,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    def check(case: Any) -> None:
        if case.headers:
            case.headers.pop("Idempotency-Key", None)  # Reusing a key for different tasks would be a conflict.
        if case.media_type == FORM_TYPE:
            return  # This is curl's default content type, so the server parses the body as JSON.
        documents = [*(case.body if isinstance(case.body, list) else [case.body]), case.query]
        for document in documents:
            if isinstance(document, dict) and mode is GenerationMode.POSITIVE:
                document.pop(CONSTRAINED_FIELDS.get(name), None)
                constrain_limits(document.get("start") or document)
                constrain_start(document.get("start") or document)
                if name in LEASE_OPERATIONS:
                    constrain_fences(document)
                document.pop("wait", None)  # No task finishes, so waiting would only slow the test.
        if name in BODY_CONSTRAINTS and (mode is GenerationMode.POSITIVE or case.body is NOT_SET):
            case.body = case.body if isinstance(case.body, dict) else {}
            case.media_type = "application/json"
            BODY_CONSTRAINTS[name](case.body)
        if name == "set_limit" and (mode is GenerationMode.POSITIVE or case.body is NOT_SET):
            # A schema cannot express that exactly one value is required, or that a period has at most 366 days.
            body = case.body if isinstance(case.body, dict) else {}
            case.body = {"key": body.get("key"), "concurrency": body.get("concurrency", 1)}
            case.media_type = "application/json"
        case.call_and_validate()

    try:
        check()
    except Unsatisfiable:
        assert mode is GenerationMode.NEGATIVE, "only negative cases can be unsatisfiable"
