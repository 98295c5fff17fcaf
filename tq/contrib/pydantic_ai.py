"""Durable execution for Pydantic AI agents: each model request and tool call becomes a step of the task.

```python
agent = Agent("openai:gpt-5", capabilities=[Steps()])

@app.task(runtime="asyncio")
async def answer(question: str) -> str:
    return (await agent.run(question)).output
```

Outside a task, no results are stored. Requires Pydantic AI: ``pip install 'pydantic-ai-slim>=2.82,<3'``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import lru_cache, wraps
from typing import Any, Final

from pydantic import TypeAdapter
from pydantic_ai import ModelMessagesTypeAdapter, ModelRetry, RunContext, ToolReturn
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ModelMessage, ModelResponse, ToolReturnContent
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings
from pydantic_ai.toolsets import AbstractToolset, ToolsetTool, WrapperToolset

from tq.app.durable.step import step
from tq.errors import NotInHandler
from tq.worker.context import current

VOLATILE_FIELDS: Final = frozenset({"timestamp", "run_id", "conversation_id"})
"""The message fields that differ on each replay, and therefore must not be part of a step's key."""
NAMES_MAX: Final = 1_000
AsyncFunction = Callable[..., Coroutine[Any, Any, Any]]
_RESULT_ADAPTERS: Final[dict[str, Any]] = {"value": TypeAdapter(ToolReturnContent), "return": TypeAdapter(ToolReturn)}
_TOOL_ERRORS: Final[dict[str, Any]] = {"retry": ModelRetry, "failed": ToolFailed}
"""Tool errors that are reported to the model. They are stored as results, because the agent continues after them."""


class Steps(AbstractCapability[Any]):
    """A Pydantic AI capability that runs each model request and tool call as a step, named after the model or tool.

    Pass it as ``Agent(..., capabilities=[Steps()])``. When the task resumes, it reuses the stored results. Like all
    steps, a request or tool call runs at least once.
    """

    def __init__(self, waiting: Collection[str] = ()) -> None:
        """Create the capability.

        Args:
            waiting: The names of tools that wait for tasks or promises, or that have their own steps. These tools are
                not wrapped in a step, so their code outside steps runs again on each replay.
        """
        self._unwrapped_tools = frozenset(waiting)

    def get_wrapper_model(self, model: Model) -> Model:
        return _DurableModel(model)

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return _DurableToolset(toolset, self._unwrapped_tools)


class _DurableModel(WrapperModel):
    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        return _decode_response(
            await _create_step(self.model_id, request, _get_request_key)(
                self.wrapped, messages, model_settings, model_request_parameters
            )
        )

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncIterator[StreamedResponse]:
        """Store the whole response as a step, then replay it to the agent. The task's subscribers get it live."""
        durable_request = _create_step(self.model_id, request_stream, _get_request_key)
        data = await durable_request(self.wrapped, messages, model_settings, model_request_parameters, run_context)
        yield CompletedStreamedResponse(
            _decode_response(data), model_request_parameters=model_request_parameters, replay_events=True
        )


@dataclass
class _DurableToolset(WrapperToolset[Any]):
    unwrapped_tools: frozenset[str]

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        if name in self.unwrapped_tools:
            return await self.wrapped.call_tool(name, tool_args, ctx, tool)
        kind, data = await _create_step(name, call_tool, _get_tool_call_key)(self.wrapped, name, tool_args, ctx, tool)
        if kind in _TOOL_ERRORS:
            raise _TOOL_ERRORS[kind](data)
        return _RESULT_ADAPTERS[kind].validate_python(data)


# ---- the steps ---------------------------------------------------------------------------------------------


@lru_cache(NAMES_MAX)
def _create_step(name: str, function: AsyncFunction, key: Callable[..., Any]) -> AsyncFunction:
    """Wrap a function as a step with this name. The name is part of the step's identity."""

    @wraps(function)
    async def call(*args: Any) -> Any:
        return await function(*args)

    call.__qualname__ = name
    return step(key=key)(call)


def _get_request_key(messages: Any) -> Any:
    return _strip_volatile_fields(ModelMessagesTypeAdapter.dump_python(messages, mode="json"))


def _get_tool_call_key(ctx: Any) -> Any:
    return ctx.tool_call_id


async def request(model: Any, messages: Any, settings: Any, parameters: Any) -> Any:
    return _encode_response(await model.request(messages, settings, parameters))


async def request_stream(model: Any, messages: Any, settings: Any, parameters: Any, ctx: Any) -> Any:
    async with model.request_stream(messages, settings, parameters, ctx) as response:
        async for event in response:
            text = _extract_text(event)
            if text:
                _stream_text(text)
        return _encode_response(response.get())


async def call_tool(tools: Any, name: str, arguments: Any, ctx: Any, tool: Any) -> Any:
    try:
        value = await tools.call_tool(name, arguments, ctx, tool)
    except (ModelRetry, ToolFailed) as error:
        return ["retry" if isinstance(error, ModelRetry) else "failed", error.message]
    kind = "return" if isinstance(value, ToolReturn) else "value"
    return [kind, _RESULT_ADAPTERS[kind].dump_python(value, mode="json")]


def _stream_text(text: str) -> None:
    """Send text to the task's subscribers as a partial result."""
    try:
        current().stream(text)
    except NotInHandler:  # The agent is running outside a task.
        pass


def _extract_text(event: Any) -> str:
    """Return the text that a stream event adds to the model's response."""
    match event.event_kind:
        case "part_start" if event.part.part_kind == "text":
            return str(event.part.content)
        case "part_delta" if event.delta.part_delta_kind == "text":
            return str(event.delta.content_delta)
    return ""


def _encode_response(response: ModelResponse) -> Any:
    return ModelMessagesTypeAdapter.dump_python([response], mode="json")


def _decode_response(data: Any) -> ModelResponse:
    (response,) = ModelMessagesTypeAdapter.validate_python(data)
    return response


def _strip_volatile_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _strip_volatile_fields(item) for key, item in value.items() if key not in VOLATILE_FIELDS}
    return [_strip_volatile_fields(item) for item in value] if isinstance(value, list) else value
