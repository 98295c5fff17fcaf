"""The worker's own log."""

import subprocess
import sys

PROGRAM = """
import importlib.util, logging, sys
from tq.observability.log_setup import DirectLogger
from tq.worker.logs.console import configure_logging

configure_logging("info", "text")
log = DirectLogger()
log.debug("hidden")
log.info("own", slots=4)
logging.getLogger("shop").info("standard")
assert importlib.util.find_spec("structlog") and "structlog" not in sys.modules

import structlog
structlog.contextvars.bind_contextvars(order=7)
structlog.get_logger().warning("application")
structlog.configure(processors=[lambda _logger, _name, values: values["request_id"]])
log.info("unaffected")
"""


def test_structlog_is_configured_when_the_app_imports_it_and_cannot_change_the_workers_lines() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)
    assert [line.split()[1:] for line in done.stderr.splitlines()] == [
        ["[info", "]", "own", "slots=4"],
        ["[info", "]", "standard", "[shop]"],
        ["[warning", "]", "application", "order=7"],
        ["[info", "]", "unaffected", "order=7"],
    ]
