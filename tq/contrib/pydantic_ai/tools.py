"""The toolset that runs each tool call of an agent run as a step."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import anyio
from pydantic_ai import ApprovalRequired, CallDeferred, ModelRetry, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.toolsets import AbstractToolset, ToolsetTool, WrapperToolset

from tq.app.step import standalone_context
from tq.contrib.pydantic_ai.runs import Run, Runs, task_context
from tq.durable.replay.branches import current_branch

MakeDurable = Callable[[AbstractToolset[Any]], AbstractToolset[Any]]
"""Wraps a toolset in Pydantic AI's own dispatcher, which records retries, deferrals, messages and events."""


class ToolSteps(AbstractCapability[Any]):
    """Wraps all tools of a run, so that toolsets of any class need no ID and can be added at run time."""

    def __init__(self, waiting: frozenset[str], runs: Runs, make_durable: MakeDurable) -> None:
        """Create the capability (Pydantic AI's term for an agent's plug-in).

        ``waiting`` names the tools that must not become steps, because they wait for tasks or contain steps.
        """
        self._waiting = waiting
        self._runs = runs
        self._make_durable = make_durable

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Wrap an agent run's toolset so that each tool call becomes a step, whose result is stored for replays."""
        if task_context() is not None:
            # The tools run in other coroutines, but their errors are raised in this one. tq tracks which coroutine
            # catches a step's error, so register this coroutine now, before the others are started from it.
            current_branch()
        return _StepToolset(toolset, self._waiting, self._runs, self._make_durable)


@dataclass
class _StepToolset(WrapperToolset[Any]):
    waiting: frozenset[str]
    runs: Runs
    make_durable: MakeDurable

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        """Call a tool as a durable step, unless it is listed in ``waiting`` or has opted out of durability."""
        run = self.runs.get(ctx)
        try:
            if name in self.waiting or tool.tool_def.durable is False:
                return await self.wrapped.call_tool(name, tool_args, ctx, tool)
            # The event is set when this call ends, for ``_wait_for_siblings``.
            step_and_event = (ctx.run_step, anyio.Event())
            run.running_tools.append(step_and_event)
            try:
                # Outside a worker, provide a placeholder task context, so that the tool can still call `current()`.
                with standalone_context(name):
                    return await self.make_durable(self.wrapped).call_tool(name, tool_args, ctx, tool)
            finally:
                run.running_tools.remove(step_and_event)
                step_and_event[1].set()
        except Exception as error:
            if _ends_run(error, ctx):
                await _wait_for_siblings(run, ctx.run_step)
            raise


def _ends_run(error: Exception, ctx: RunContext[Any]) -> bool:
    """Return whether a tool's error aborts the agent run, rather than being handled by Pydantic AI."""
    if isinstance(error, ModelRetry):
        return bool(ctx.retry >= ctx.max_retries)
    return not isinstance(error, (ApprovalRequired, CallDeferred, ToolFailed))


async def _wait_for_siblings(run: Run, run_step: int) -> None:
    """After a tool call has failed, wait for the other calls that the model requested in the same response.

    ``run_step`` identifies that response. As soon as the error propagates, Pydantic AI cancels the other calls. They
    would store no result, so the task's retry would run them again and repeat their side effects.
    """
    while ended := next((event for step, event in run.running_tools if step == run_step), None):
        await ended.wait()
