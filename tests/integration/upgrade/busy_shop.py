"""An app for workers and clients of all versions since 0.4.0. It imports nothing but ``tq``.

Each step appends a line to a ledger in the worker's directory, so a repeated step is visible. The environment variable
``DEPLOY`` selects the app's version: deploy 2 changes the steps of ``edited``, and deploy 3 adds a named limit.

Run as a program, the module submits tasks until the file ``STOP_LOAD`` exists, and then checks their results.
"""

import inspect
import os
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from tq import App, sleep, step

DEPLOY = int(os.environ.get("DEPLOY", "1"))
LEDGER = "ledger.txt"  # `suspended.take_effects` reads this file.
STOP_LOAD = "stop-load"
STOP_TIMER = "stop-timer"
TIMER_S = 5.1  # A task that sleeps for more than five seconds is suspended immediately.
TIMEOUT_S = 60  # A task is suspended when its waits have used 2% of its timeout.
ORDERS_IN_FLIGHT = 3  # An unlimited load would starve the brokers of CPU.

# The test process imports this module too. A patch there would change every other test that runs in that process.
if "DEPLOY" in os.environ:
    step_log = import_module("tq.durable.replay.step_log" if find_spec("tq.durable") else "tq.worker.durable.step_log")
    assert step_log.PATIENCE_MS  # Fails if the patched name no longer exists.
    step_log.PATIENCE_MS = 50  # By default, a task pauses after ten seconds, and each automatic try doubles that.

app = App(edition=2027) if "edition" in inspect.signature(App).parameters else App()  # 0.9.0 added editions.
approved = app.promise("approved", int)
paid = app.signal("paid", int)


def record(order: str, effect: str) -> None:
    with open(LEDGER, "a") as ledger:
        ledger.write(f"{order} {effect}\n")


@step
def charge(order: str, cents: int) -> int:
    record(order, "charge")
    return cents


@step
def check(order: str) -> None:
    record(order, "check")


@step
def ship(order: str) -> None:
    record(order, "ship")


@step
def should_stop_timer(round_: int) -> bool:
    return Path(STOP_TIMER).exists()


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


@app.durable_task(name="sell")
def sell(number: int) -> int:
    cents = charge(f"load-{number}", number)
    sleep(0.2)
    cents += double.task(number).result()
    ship(f"load-{number}")
    return cents


@app.durable_task(name="held", timeout=TIMEOUT_S)
def held(order: str, wait: str) -> int:
    """Wait between two steps, for as long as the test decides."""
    cents = charge(order, 100)
    if wait == "timer":
        rounds = 0
        while not should_stop_timer(rounds):
            sleep(TIMER_S)
            rounds += 1
    elif wait == "promise":
        cents += approved.task(key=order).result()
    elif wait == "signal":
        cents += paid.receive()
    else:
        cents += held.task(f"{order}-child", "promise").result()
    ship(order)
    return cents


@app.durable_task(name="edited", timeout=TIMEOUT_S)
def edited(resolution: str) -> int:
    """Diverge after deploy 1, in the way that ``resolution`` resolves."""
    is_edited = DEPLOY > 1
    if (resolution == "run-new" and is_edited) or (resolution == "skip" and not is_edited):
        check(resolution)
    cents = charge(resolution, 200 if resolution == "use-recorded" and is_edited else 100)
    cents += paid.receive()
    ship(resolution)
    return cents


if DEPLOY >= 3:

    @app.task(name="limited", limits=[app.limit("daily", rate="1/d")])
    def limited() -> None:
        pass


def run_load() -> None:
    """Print the number of orders after all of them have returned the right result."""
    handles = []
    while not Path(STOP_LOAD).exists():
        handles.append((double.submit(len(handles)), sell.submit(len(handles))))
        if len(handles) >= ORDERS_IN_FLIGHT:
            _plain, oldest = handles[-ORDERS_IN_FLIGHT]
            oldest.result(timeout=TIMEOUT_S)
    for number, (plain, durable) in enumerate(handles):
        assert (plain.result(timeout=TIMEOUT_S), durable.result(timeout=TIMEOUT_S)) == (2 * number, 3 * number)
    print(len(handles))


if __name__ == "__main__":
    run_load()
