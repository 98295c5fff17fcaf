"""Suspends the orders of ``durable_orders.py`` with one version of tq, and finishes them with another.

The test's own client is current, so the broker must be 0.15.0 or newer.
"""

import shutil
import sys
from pathlib import Path

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade.durable_orders import AFTER_APPROVAL, BEFORE_APPROVAL, LEDGER
from tests.support import fork_server
from tests.support.fork_server.preloads import AFTER_IMPORTS
from tq import Client
from tq.devserver.processes import Process, Sandbox

HERE = Path(__file__).parent
WAIT_S = 60.0
ORDERS = ("approved", "cancelled")


def suspend_orders(sandbox: Sandbox, brokers: str, code: Path | None) -> None:
    """Run the orders until they are suspended. ``code`` is a release's directory, or None for the current code."""
    worker = _start_worker(sandbox, brokers, code)
    for order in ORDERS:
        _run(f"sell_checked.options(tags=[{order!r}]).submit({order!r})", brokers, code)
    with Client(brokers) as client:

        def are_suspended() -> bool:
            types = ("approved", "durable_orders.sell_checked")
            return all(len(client.list(type=name, state="waiting").tasks) == len(ORDERS) for name in types)

        eventually("the orders are suspended", are_suspended, worker, WAIT_S)
    assert worker.stop() == 0, worker.tail()
    assert take_effects(sandbox) == dict.fromkeys(ORDERS, BEFORE_APPROVAL)


def finish_orders(sandbox: Sandbox, brokers: str, code: Path | None) -> None:
    """Approve one order and cancel the other. Check that no stored step runs again."""
    worker = _start_worker(sandbox, brokers, code)
    with Client(brokers) as client:
        approved, cancelled = (client.list(tag=order).tasks[0].id for order in ORDERS)
        _run("approved.complete('approved', True)", brokers, code)
        assert client.wait(approved, WAIT_S).result == b'"4200 cents, 3 parcels, backordered"'
        client.cancel(cancelled)
        eventually(
            "the compensation has run",
            lambda: client.list(type="durable_orders.refund", state="completed").tasks,
            worker,
            WAIT_S,
        )
    assert worker.stop() == 0, worker.tail()
    assert take_effects(sandbox) == {"approved": AFTER_APPROVAL, "cancelled": ["refund"]}


def _start_worker(sandbox: Sandbox, brokers: str, code: Path | None) -> Process:
    shutil.copy(HERE / "durable_orders.py", sandbox.folder)  # keeps this checkout's path out of archived tracebacks
    worker = sandbox.worker(brokers, "durable_orders", path=[*filter(None, [code]), sandbox.folder])
    worker.start()
    return worker


def _run(statement: str, brokers: str, code: Path | None) -> None:
    environ = {"PYTHONPATH": ":".join(map(str, filter(None, [code, HERE]))), "TQ_BROKERS": brokers}
    program = f"{AFTER_IMPORTS}from durable_orders import *; {statement}"
    process = fork_server.run([sys.executable, "-c", program], cwd=HERE, env=environ, timeout=WAIT_S)
    assert process.returncode == 0, process.stderr


def take_effects(sandbox: Sandbox) -> dict[str, list[str]]:
    """Return the recorded effects by order, and empty the ledger."""
    ledger = sandbox.folder / LEDGER
    effects: dict[str, list[str]] = {}
    for order, effect in map(str.split, ledger.read_text().splitlines()):
        effects.setdefault(order, []).append(effect)
    ledger.unlink()
    return effects
