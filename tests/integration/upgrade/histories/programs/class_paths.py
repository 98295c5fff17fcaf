"""Prints the stored paths of tq's own classes, and some pickles. Releases from 0.3.0 on can run it."""

import json
import pickle
import sys
from contextlib import suppress

import tq
import tq.worker.run
from tq.testing import memory_broker

INTERNAL_ERRORS = ("WorkflowFailed", "StepFailed", "MemoryLost", "NeedsUpgrade")

app = tq.App()
approved = app.promise("approved", bool)


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


def build_values():
    return {
        "bound task": double.options(priority=200),
        "call": double.task(1),
        "promise call": approved.task(key="k"),
        "handle": double.submit(1),
        "workflow handle": double.task(1).then(double).submit(),
        "group handle": tq.group([double.task(1)]).submit(),
        "task": double.submit(1).status(),
        "retry": tq.Retry(max_attempts=3),
    }


def main():
    with memory_broker() as broker:
        broker.run(app)
        pickles = {}
        for name, value in build_values().items():
            with suppress(TypeError, pickle.PicklingError):  # The release cannot pickle it, so nobody has stored it.
                pickles[name] = pickle.dumps(value).hex()
    values = [getattr(tq, name) for name in tq.__all__]
    modules = [module for name, module in sys.modules.items() if name.startswith("tq.")]
    values += [vars(module).get(name) for module in modules for name in INTERNAL_ERRORS]
    paths = sorted({f"{value.__module__}:{value.__qualname__}" for value in values if isinstance(value, type)})
    print(json.dumps({"paths": paths, "pickles": pickles}))
