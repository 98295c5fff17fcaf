"""The worker's own log."""

import structlog

from tq.attempt.logger import get_log, pinned_logger


def test_pinned_logger_ignores_later_configuration() -> None:
    written: list[str] = []

    def write(_logger: object, _name: str, values: structlog.typing.EventDict) -> str:
        written.append(f"{values['event']} {values.get('slots')}")
        raise structlog.DropEvent

    def fails(_logger: object, _name: str, values: structlog.typing.EventDict) -> str:
        return str(values["request_id"])

    former = structlog.get_config()
    try:
        structlog.configure(processors=[write])
        with pinned_logger():
            structlog.configure(processors=[fails])
            get_log().info("starts", slots=4)
    finally:
        structlog.configure(**former)
    assert written == ["starts 4"]
