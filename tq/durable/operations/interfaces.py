"""The parts of handles, workflows and signals that durable operations use.

The public classes call the durable operations, so the operations depend on these protocols instead of on the classes.
"""

from typing import Any, Protocol

from tq.calls.definition import Definition
from tq.calls.effects import Effects
from tq.calls.interfaces import AppInterface
from tq.calls.nodes import Nodes
from tq.calls.read_ahead import ReadAhead
from tq.client.models import Submitted, TaskInfo
from tq.util.units import Seconds


class HandleInterface(Protocol):
    """A submitted task, workflow or group. ``TaskHandle`` documents the members."""

    _read_ahead: ReadAhead

    @property
    def app(self) -> AppInterface: ...

    @property
    def id(self) -> str: ...

    @property
    def definition(self) -> Definition | None: ...

    @property
    def error(self) -> Exception | None: ...

    def result(self, timeout: Seconds | None = None) -> object: ...

    async def aresult(self, timeout: Seconds | None = None) -> object: ...

    def result_from(self, info: TaskInfo) -> Effects[object]: ...

    def retry(self) -> str: ...

    async def aretry(self) -> str: ...

    def name_and_result_hint(self) -> tuple[str] | tuple[str, Any]: ...


class WorkflowInterface[H: HandleInterface](Protocol):
    """Task calls that have not been submitted yet. ``Workflow`` documents the members."""

    @property
    def nodes(self) -> Nodes: ...

    @property
    def app(self) -> AppInterface: ...

    @property
    def name(self) -> str: ...

    @property
    def last(self) -> int: ...

    @property
    def has_own_id(self) -> bool: ...

    def new_ids(self) -> list[str]: ...

    def handle_for(self, submitted: list[Submitted]) -> H: ...


AnyWorkflow = WorkflowInterface[HandleInterface]


class SignalInterface(Protocol):
    """A declared signal. ``Signal`` documents the members."""

    app: AppInterface
    name: str
    hint: Any
    invalid: str

    def check_raw(self, value: Any) -> None: ...
