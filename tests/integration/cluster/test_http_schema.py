"""Requests made out of the OpenAPI document: what it allows is taken, what it forbids
is refused, and answers are as it says."""

from __future__ import annotations

import os
from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from schemathesis import GenerationMode

from tests.integration.cluster.http import API, WebServer, start_web_server
from tests.integration.cluster.processes import Broker, Sandbox
from tq.web.api.http import FORM_TYPE
from tq.web.api.routes import OPERATIONS

EXAMPLES = 150 if os.environ.get("TQ_LONG") else 12
LEFT_OUT = {"follow_events", "follow_task", "stream_parts", "transfer_leadership", "set_cron"}
"""Streams have no end, one node has nobody to lead in its place, and no schema has all expressions of time."""

UNSAID = {"submit_tasks": "depends_on", "create_key": "queues", "complete_task": "error", "complete_promise": "error"}
"""What a schema cannot say: such tasks must be there, who may make any key is bound to no queues, and an error stands
in the place of a result."""


@pytest.fixture(scope="module")
def web(shared_ground: Sandbox, shared_broker: Broker) -> WebServer:
    return start_web_server(shared_ground, shared_broker)


@pytest.fixture(scope="module")
def operations(web: WebServer) -> dict[str, Any]:
    schema = schemathesis.openapi.from_url(f"http://{web.address}{API}/openapi.json")
    found = [result.ok() for result in schema.get_all_operations()]
    return {operation.definition.raw["operationId"]: operation for operation in found}


@pytest.mark.parametrize("mode", GenerationMode, ids=lambda mode: mode.name.lower())
@pytest.mark.parametrize("name", [operation.name for operation in OPERATIONS if operation.name not in LEFT_OUT])
def test_it_does_as_its_document_says(operations: dict[str, Any], name: str, mode: GenerationMode) -> None:
    @given(case=operations[name].as_strategy(generation_mode=mode))
    @settings(
        max_examples=EXAMPLES, derandomize=True, deadline=None, database=None, phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )  # fmt: skip
    def check(case: Any) -> None:
        if case.headers:
            case.headers.pop("Idempotency-Key", None)  # the same one for different tasks is a conflict
        if case.media_type == FORM_TYPE:
            return  # curl calls everything so: it is read as JSON
        documents = [*(case.body if isinstance(case.body, list) else [case.body]), case.query]
        for document in documents:
            if isinstance(document, dict) and mode is GenerationMode.POSITIVE:
                document.pop(UNSAID.get(name), None)
                document.pop("wait", None)  # nothing comes of it
        case.call_and_validate()

    try:
        check()
    except Unsatisfiable:
        assert mode is GenerationMode.NEGATIVE, "it has no arguments, so none can be wrong"
