"""Validates a stored submission before it is sent. See ``tq.client.operations.outbox`` for the format."""

from __future__ import annotations

from contextlib import suppress

from tq.client.operations.outbox import is_atomic_batch
from tq.errors import TqError, Unsupported
from tq.model.cbor import dumps, loads_shaped
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.protocol.codec import decode


def check_data(data: bytes) -> None:
    """Raise ValueError if ``data`` is not a submission.

    A broker closes the connection after a malformed request, which the sender could not tell from an outage.
    """
    if len(data) < 2:
        raise ValueError("the data is truncated")
    try:
        for spec in _parse_batch(data) if is_atomic_batch(data) else [data]:
            with suppress(Unsupported):  # The broker may be newer than this code and support the option.
                parse(spec)
    except TqError as error:
        raise ValueError(error.message) from error


def _parse_batch(data: bytes) -> list[bytes]:
    """Return the encoded tasks of an atomic batch, after decoding it as a broker would."""
    match loads_shaped(data):
        case [list(specs), list(groups)] if specs or groups:
            rid, is_atomic = 1, True  # Any request ID will do, because this request is only validated and never sent.
            decode(m.SubmitTask.TYPE, dumps([rid, specs, is_atomic, groups or None]))
            return specs
    raise ValueError("the outbox row is corrupt: its data is not an encoded list of tasks")
