"""The tasks of ``test_workflow_page.py``. No worker serves the queue ``idle``."""

import logging
from pathlib import Path
from typing import Any

from tq import App, Fatal, Workflow, group

app = App()
log = logging.getLogger(__name__)


@app.task
def prepare(file: str) -> Workflow[Any]:
    return group([split.task(file), fetch.task("/").then(merge)])


@app.task
def split(file: str) -> Workflow[Any]:
    return group([fetch.task("."), fetch.task(file)]).then(merge)


@app.task(store_log=True)
def fetch(file: str) -> None:
    log.warning("the disk is slow")
    if not Path(file).exists():
        log.error("giving up")
        raise Fatal("the file is missing")


@app.task
def merge(rows: object = None) -> None:
    pass


@app.task(queue="idle")
def idle(value: object = None) -> None:
    pass


@app.task
def fan_out(size: int, queue: str) -> Any:
    return group(idle.options(queue=queue).task(n) for n in range(size))
