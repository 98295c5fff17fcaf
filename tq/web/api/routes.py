"""The table of all API operations, collected from the functions that are marked with ``@endpoint``.

The HTTP routes, the gRPC methods, the OpenAPI document and the web UI's buttons are all derived from this table.
"""

from typing import Final

from tq.web.api import (
    cluster,
    crons,
    durable_tasks,
    groups,
    jobs,
    named_limits,
    promises,
    queues,
    sessions,
    signals,
    steps,
    task_stream,
    tasks,
    values,
    workflows,
)
from tq.web.api.operations import collect_operations

API_PREFIX: Final = "/api/v1"

OPERATIONS: Final = collect_operations(
    tasks,
    jobs,
    steps,
    task_stream,
    values,
    durable_tasks,
    promises,
    signals,
    groups,
    workflows,
    queues,
    named_limits,
    cluster,
    crons,
    sessions,
)
OPERATIONS_BY_NAME: Final = {operation.name: operation for operation in OPERATIONS}
assert len(OPERATIONS_BY_NAME) == len(OPERATIONS), (
    "operation names must be unique: the web UI and OpenAPI use them as IDs"
)
