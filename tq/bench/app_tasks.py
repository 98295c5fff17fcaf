"""The benchmark's ``@app.task`` workload, which adds named arguments, JSON serialization and result validation."""

from __future__ import annotations

from tq import App

app = App()


@app.task(name="bench.call")
async def call(text: str, number: int = 0) -> int:
    return number
