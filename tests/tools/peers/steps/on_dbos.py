"""DBOS runs workflows in threads of the process that starts them."""

import os

from dbos import DBOS

from tests.tools.peers import mark

DBOS(
    config={
        "name": "peers",
        "system_database_url": os.environ["PEERS_BROKER"],
        "sys_db_pool_size": mark.read_worker_size(),
        "log_level": "ERROR",
    }
)


@DBOS.step()
def ran() -> None:
    mark.ran()


@DBOS.workflow()
def steps(count: int) -> None:
    for _ in range(count):
        ran()


DBOS.launch()


def start(count: int) -> None:
    DBOS.start_workflow(steps, count)
