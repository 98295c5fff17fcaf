"""Sample queues, and helpers that read the CLI's tables."""

from tq.client.models import QueueInfo

QUEUES = [
    QueueInfo("mail", pending={"low": 1, "normal": 2, "high": 5}, running=3, oldest_ready_age=422.0),
    QueueInfo("images", pending={"normal": 80}, scheduled=4, oldest_ready_age=3.0),
    QueueInfo("idle"),
]


def lines(text: str) -> list[str]:
    return [line.rstrip() for line in text.splitlines()]


def table(text: str) -> list[dict[str, str]]:
    header, *rest = [line.split("\t") for line in text.splitlines()]
    return [dict(zip(header, line, strict=True)) for line in rest]
