"""Durable execution for Pydantic AI agents: each model request, tool call and output function becomes a step.

```python
agent = Agent("openai:gpt-5", name="support", capabilities=[Steps()])

@app.durable_task(runtime="asyncio")
async def answer(question: str) -> str:
    return (await agent.run(question)).output
```

Outside a task, no results are stored. Requires Pydantic AI: ``pip install 'pydantic-ai-slim>=2.82,<3'``.

To read the code, start with ``capability.py``.
"""

from tq.contrib.pydantic_ai.capability import Steps

__all__ = ["Steps"]
