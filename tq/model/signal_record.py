"""The step record of a received signal.

Storing the record removes the signal from the task's mailbox (``tq/statemachine/durable/mailbox.py``). The row is that
of a step's result (``step_record.py``), followed by the signal's name and its number in the mailbox.
"""

from typing import Final

from tq.model import cbor

SIGNAL_KIND: Final = 15
_KIND_BYTE: Final = cbor.dumps(SIGNAL_KIND)
_NUMBER_MAX: Final = (1 << 63) - 1


def encode(key: bytes, name: str, ms: int, content_type: str, data: bytes, signal: str, number: int) -> bytes:
    """Encode the step record that shows that a task received a signal.

    ``key``, ``name`` and ``ms`` are the identity, display name and duration of the wait, as in every step record.
    ``content_type`` and ``data`` are the signal's value. ``signal`` is its name, and ``number`` is its number in the
    task's mailbox.
    """
    return cbor.dumps([SIGNAL_KIND, key, name, ms, content_type, data, signal, number])


def find_receipt(row: bytes) -> tuple[str, int] | None:
    """Return the signal's name and number if this step history row records that a task received a signal.

    Return None for any other row, including a malformed one.
    """
    if row[1:2] != _KIND_BYTE:  # The first byte is the array's header.
        return None
    try:
        fields = cbor.loads(row)
    except ValueError:
        return None
    match fields:
        case [_kind, _key, _name, _ms, _content_type, _data, str(signal), int(number), *_] if 0 < number <= _NUMBER_MAX:
            return signal, number
        case _:
            return None
