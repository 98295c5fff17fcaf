"""``Steps``, the capability that makes tq a durable execution engine for Pydantic AI."""

from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Sequence
from typing import Any
from weakref import WeakValueDictionary

from pydantic_ai import RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, CombinedCapability
from pydantic_ai.durable_exec import BaseDurabilityCapability, DurabilityEngineSpec
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.output import OutputContext

from tq.calls.arguments import Parameters
from tq.calls.call_limits import CallLimits
from tq.calls.limit import Limit
from tq.contrib.pydantic_ai.backend import StepBackend
from tq.contrib.pydantic_ai.output_functions import call_output_function
from tq.contrib.pydantic_ai.records import CODEC
from tq.contrib.pydantic_ai.runs import RunKey, Runs, task_context
from tq.contrib.pydantic_ai.tools import ToolSteps
from tq.util.running_task import is_worker
from tq.verdicts import Stopped
from tq.worker.context import CURRENT, current


class _ModelId(str):
    """A model's ID that also refers to the model, which therefore need not be registered or rebuilt."""

    model: Model


class Steps(BaseDurabilityCapability[Any]):
    """A Pydantic AI capability that runs each model request, tool call and output function as a step.

    Pass it as ``Agent(..., capabilities=[Steps()])``. When the task is replayed, the agent reuses the stored results,
    even if its instructions or its model have changed. Like all steps, these calls run at least once.

    An agent run is identified by the agent's name and the user prompt (or ``key``), and a call by its position in
    that run.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="tq",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=CODEC,
        journal_discovery=False,
        control_flow_error_types=(Stopped,),
    )

    def __init__(
        self, waiting: Collection[str] = (), *, key: RunKey | None = None, limits: Sequence[Limit] | None = None
    ) -> None:
        """Create the capability.

        Args:
            waiting: The names of tools and output functions that wait for tasks or promises, or that have their own
                steps. They are not wrapped in a step, so their code outside steps runs again on each replay.
            key: Identifies an agent run instead of its user prompt. Either a value, or a function that takes the
                ``RunContext`` and returns a value that can be serialized as JSON. Use it if the prompt contains text
                that a deploy may change.
            limits: The limits from ``App.limit`` to charge for each model request. The functions in ``cost`` and
                ``per`` can take ``ctx``, the ``RunContext``, and ``messages``, the request's messages. To call
                ``Limit.used`` or raise ``Snooze(pause=...)``, override both ``request`` and ``request_stream`` in a
                ``WrapperModel``.

        Raises:
            InvalidRequest: ``limits`` is invalid.
        """
        super().__init__(name="agent")  # The base class requires a name. Step names do not contain it.
        self._waiting = frozenset(waiting)
        self._runs = Runs(key)
        self._limits: CallLimits | None = None
        if limits is not None:
            self._limits = CallLimits("Steps()", limits, Parameters(lambda ctx, messages: None, "Steps"))
            self._limits.check_functions()
        # The model instances that agent runs are using, by `id()`. Steps reuse them instead of building their own.
        self._models_in_use: WeakValueDictionary[int, Model] = WeakValueDictionary()

    @classmethod
    def get_serialization_name(cls) -> str:
        return "Steps"

    @property
    def in_durable_context(self) -> bool:
        """Whether Pydantic AI should run the agent's operations as steps, which is the case inside a task."""
        # The result is also True in a worker's thread that has no task context. The first step then raises an error
        # that explains the fix, instead of running without being stored.
        return task_context() is not None or (CURRENT.get(None) is None and is_worker())

    def get_durable_operation_backend(self) -> StepBackend:
        return StepBackend(self._runs, self._limits)

    def get_ordering(self) -> CapabilityOrdering | None:
        """Tell Pydantic AI where this capability belongs in the agent's list of capabilities.

        Before it is attached to an agent, it stays where the user listed it (None), so that ``for_agent`` can leave
        ``ToolSteps`` at that position. Afterwards, the base class makes it the innermost capability.
        """
        return None if self.agent is None else super().get_ordering()

    def for_agent(self, agent: Any) -> AbstractCapability[Any]:
        """Attach this capability to an agent, and return the capabilities that replace it.

        An agent's capabilities wrap each other in list order, so the last one is innermost. The first call splits this
        capability in two. ``ToolSteps``, which makes tool calls durable, stays at this position in the list, and the
        rest moves to the end. A tool's step therefore includes the toolset wrappers of the capabilities that are listed
        after ``Steps``.
        """
        # This is the second call: the agent attaches the innermost capabilities again, after all others.
        if self.agent is not None:
            return self._bind_for_agent(agent)
        tool_steps = ToolSteps(self._waiting, self._runs, self._build_function_toolset)
        return CombinedCapability([tool_steps, super().for_agent(agent)])

    async def for_run(self, ctx: RunContext[Any]) -> AbstractCapability[Any]:
        """Return the capability to use for one agent run.

        An instance that a factory function has created for this run is not attached to an agent yet, so it is attached
        now.
        """
        return self.for_agent(ctx.agent) if self.agent is None else self

    async def before_run(self, ctx: RunContext[Any]) -> None:
        """Do nothing before an agent run, so that the run may use a cancellation token.

        The base class's version of this hook rejects such tokens in durable code. tq can allow them, because it records
        a cancelled call like any other.
        """

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Callable[[], Awaitable[Any]]) -> Any:
        """Run the agent, and register the run meanwhile, so that its steps can look up which run they belong to."""
        with self._runs.track(ctx):
            return await super().wrap_run(ctx, handler=handler)

    async def wrap_output_process(
        self,
        ctx: RunContext[Any],
        *,
        output_context: OutputContext,
        output: Any,
        handler: Callable[[Any], Awaitable[Any]],
    ) -> Any:
        """Run the agent's output function as a step, so that a replay can reuse its result.

        No step is used if there is no output function, the output is still partial, the user has excluded the function
        with ``Steps(waiting=...)``, or the agent is running outside a task that records steps.
        """
        name = output_context.function_name or "output"
        is_excluded = name in self._waiting or ctx.tool_name in self._waiting
        if not output_context.has_function or ctx.partial_output or is_excluded or not self.in_durable_context:
            return await handler(output)
        return await call_output_function(name, lambda: handler(output), ctx, self._build_function_toolset)

    # ---- Protected hooks of the base class -------------------------------------------------------------
    # By default, every toolset needs an ID and every model must be registered, so that another process can rebuild
    # them. A step runs in the agent's own process, so these hooks lift both requirements.

    def _bind_to_agent(self, agent: Any) -> None:
        """Register no toolsets. ``ToolSteps`` wraps all tools of each run."""

    def _bind_models(self, agent: Any) -> None:
        """Register the agent's default model. An agent without one is skipped, because the base class may reject it."""
        if agent.model is not None:
            super()._bind_models(agent)

    def _model_id_for_request(self, ctx: RunContext[Any], request_context: ModelRequestContext) -> str:
        """Return the ID by which the step for this request refers to its model. This overrides a Pydantic AI hook."""
        return self._find_model_id(request_context.model)

    def _find_model_id(self, model: Model) -> str:
        """Record that a model instance is in use, and return the ID by which steps refer to it.

        This overrides a Pydantic AI hook. The ID is a ``str`` subclass that also holds the instance, so a step that
        receives the ID can reuse the instance instead of building a new one.
        """
        self._models_in_use[id(model)] = model
        model_id = _ModelId(model.model_id)
        model_id.model = model
        return model_id

    def _registered_model_id(self, model: Model) -> tuple[bool, str | None]:
        """Return whether Pydantic AI can treat a model as registered with the agent, and the model's ID."""
        # For a model that is not registered, Pydantic AI opens and closes the model's client in each step. Avoid that
        # for an instance that an agent run is already using.
        if self._models_in_use.get(id(model)) is model:
            return True, self._find_model_id(model)
        return super()._registered_model_id(model)  # type: ignore[no-any-return]

    async def _resolve_model_for_request(self, model_id: str | None, run_context: RunContext[Any]) -> Model:
        """Return the model object for a model ID, preferring the instance that the agent run is already using."""
        if isinstance(model_id, _ModelId):
            return model_id.model
        if model_id == run_context.model.model_id:  # Serialization has turned the ID into a plain string.
            self._find_model_id(run_context.model)  # Record that the instance is in use, so that it is not closed.
            return run_context.model
        return await super()._resolve_model_for_request(model_id, run_context)

    def _model_stream_event_handler(self) -> Callable[..., Awaitable[None]]:
        """Return the callback for a streamed model response, which publishes the text as the task's partial results."""
        return _stream_text


async def _stream_text(_ctx: RunContext[Any], events: AsyncIterable[Any]) -> None:
    """Send the text of a streamed model response to the task's subscribers as partial results."""
    async for event in events:
        if text := _extract_text(event):
            current().stream(text)


def _extract_text(event: Any) -> str:
    match event.event_kind:
        case "part_start" if event.part.part_kind == "text":
            return str(event.part.content)
        case "part_delta" if event.delta.part_delta_kind == "text":
            return str(event.delta.content_delta)
    return ""
