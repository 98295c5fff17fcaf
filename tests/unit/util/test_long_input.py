"""Parsing and masking take linear time, whatever the text."""

import time
from collections.abc import Callable
from contextlib import suppress

import pytest
import typer

from tq.cli.base import _parse_brokers
from tq.contrib import celery_clients
from tq.contrib.outbox import redact_urls
from tq.errors import InvalidRequest, TqError
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import BROKERS_CHARS_MAX, mask_brokers
from tq.util import redact
from tq.util.credentials import mask_headers

CPU_SECONDS_MAX = 2
"""A linear search needs a small fraction of this, and a quadratic one several times as long."""
PIECES = (
    *("a", " ", ":", "@", ",", "?a", "=", "\\", "://", "://a:", "tqs://", "tqs:/a", ";tq://a", "tq_", "tq_ "),
    *("tq_0123456789ab_", "password", "pwd=' ", "secret={} ", "cookie: a", "'api-key': '", "authorization: a"),
)
FUNCTIONS: dict[str, Callable[[str], object]] = {
    "mask_secrets": redact.mask_secrets,
    "mask_unusable": redact.mask_unusable,
    "mask_urls": redact.mask_urls,
    "create_argument_mask": lambda text: redact.create_argument_mask([text])(text),
    "mask_headers": mask_headers,
    "mask_brokers": mask_brokers,
    "database errors": lambda text: redact_urls.redact(text, ()),
    "Celery's banner": celery_clients.redact_url,
    "Celery's URL": celery_clients.parse_url,
    "--brokers": _parse_brokers,
    "brokers": ConnectionOptions,
    "api_key": lambda text: ConnectionOptions("a", api_key=text),
}


@pytest.mark.slow
@pytest.mark.parametrize("function", FUNCTIONS.values(), ids=FUNCTIONS)
def test_time_is_linear(function: Callable[[str], object]) -> None:
    for piece in PIECES:
        repeated = "".join(map(piece.format, range((BROKERS_CHARS_MAX - 20) // len(piece))))
        for text in (repeated, f"tqs://a:{repeated}@a"):
            start = time.thread_time()
            with suppress(TqError, typer.BadParameter):
                function(text)
            assert time.thread_time() - start < CPU_SECONDS_MAX, piece


@pytest.mark.parametrize("form", ["{}", "tqs://{}", "tqs://:{}@a", "tqs://a?ca={}", "a,{}"])
def test_oversized_address_is_rejected_briefly(form: str) -> None:
    with pytest.raises(InvalidRequest, match=f"{BROKERS_CHARS_MAX:,}") as caught:
        ConnectionOptions(form.format("a" * 100_000))
    assert len(str(caught.value)) < 300
