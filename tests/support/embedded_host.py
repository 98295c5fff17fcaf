"""Runs a module's app in either kind of worker, so that one test can cover both."""

import asyncio
import sys
import threading
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).parents[2]


def create_worker(sandbox, host, brokers, module, *, concurrency=4, name="worker", path=(), environ=None):
    """Return an unstarted process. ``host`` is "worker" for ``tq worker``, or "blocking", "asyncio" or "uvloop"."""
    path = [ROOT, *path]
    if host == "worker":
        return sandbox.worker(brokers, module, f"--concurrency={concurrency}", name=name, path=path, environ=environ)
    argv = [sys.executable, "-m", __name__, host, module, str(concurrency)]
    return sandbox.process(name, argv, path, {**(environ or {}), "TQ_BROKERS": brokers})


def main(host: str, module: str, concurrency: str) -> None:
    embedded = import_module(module).app.embedded(concurrency=int(concurrency))

    async def serve() -> None:
        async with embedded:
            print("embedded", flush=True)
            await asyncio.Event().wait()

    if host == "blocking":
        with embedded:
            print("embedded", flush=True)
            threading.Event().wait()
    else:
        import_module(host).run(serve())


if __name__ == "__main__":
    main(*sys.argv[1:])
