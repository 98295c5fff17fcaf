from shop.services import Mailer
from structlog.contextvars import get_contextvars


class FakeMailer(Mailer):
    """A mailer that records its messages, and the request ID that its log lines would have."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, str]] = []
        self.request_ids: list[str | None] = []

    async def send(self, to: str, text: str) -> None:
        self.sent.append((to, text))
        self.request_ids.append(get_contextvars().get("request_id"))
