"""The mapping of Celery's priorities 0 to 9 to tq's, for both the compatible API and the transport."""

from typing import Final

PRIORITY_BASE: Final = 150
"""The tq priority for Celery's priority 0, which is the default with both brokers."""
PRIORITY_STEP: Final = {"rabbitmq": 10, "redis": -10}
"""The tq priority difference between two consecutive Celery priorities. RabbitMQ and Redis order them oppositely."""
