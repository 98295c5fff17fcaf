"""Builds the outcomes of attempts within the protocol's size limits, for workers and client sessions."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from tq import limits
from tq.errors import PayloadTooLarge
from tq.model import cbor
from tq.model.enums import COMPLETE, CONTINUE, FAIL, FOLLOW, LIMITED, PAUSE, WAIT
from tq.model.positions import COMPLETE_RESULT
from tq.model.reports import FailureBody as FailureBody
from tq.model.reports import LimitedBody, WaitBody
from tq.model.reports import OutcomeItem as OutcomeItem
from tq.model.views import AttemptError

ITEM_BYTES: Final = 64  # the size of an item without its body
AWAITED_BYTES: Final = limits.KIB
"""The size charged for each awaited task or group. It exceeds the real size, to reflect the broker's work for each."""
BYTES_MAX: Final = limits.BATCH_BYTES_MAX - limits.KIB * 64  # the limit for the items of one request
CONTENT_TYPE_RULE: Final = f"it must be a string of at most {limits.CONTENT_TYPE_CHARS_MAX} characters"
TRUNCATION_MARK: Final = "\n… (truncated)"
TRACEBACK_SHARE_DIVISOR: Final = 4  # a quarter of the error's size limit is reserved for the traceback
_TRUNCATION_BYTES: Final = TRUNCATION_MARK.encode()

LOG_LINES_MAX: Final = 20
LOG_BYTES_MAX: Final = 4 * limits.KIB
LOG_HEADER: Final = "Last lines of its log:\n"
"""The header of the log lines that precede a traceback. A blank line ends them. It is stored, so it must not change."""


class AttemptOutcome(NamedTuple):
    """How an attempt ended. ``kind`` is an ``enums.Outcome``, which describes the wire form of each ``body``."""

    kind: int
    body: Any = None


def build_completion(content_type: str, result: bytes) -> AttemptOutcome:
    """Return a successful outcome. Raises PayloadTooLarge if the result is too large."""
    if len(result) > limits.RESULT_BYTES_MAX:
        raise PayloadTooLarge.of("result", len(result), limits.RESULT_BYTES_MAX)
    return AttemptOutcome(COMPLETE, [content_type, result])


def build_failure(
    type_: str, message: str, trace: str, *, permanent: bool = False, retry_after_ms: int | None = None
) -> AttemptOutcome:
    """Return the outcome of a failed attempt.

    ``permanent`` prevents retries, and ``retry_after_ms`` replaces the usual backoff before the next attempt.
    """
    return AttemptOutcome(FAIL, FailureBody(build_error(type_, message, trace), permanent, retry_after_ms).encode())


def check_checkpoint(data: bytes) -> None:
    """Raise PayloadTooLarge if a checkpoint is too large."""
    if len(data) > limits.CHECKPOINT_BYTES_MAX:
        raise PayloadTooLarge.of("data", len(data), limits.CHECKPOINT_BYTES_MAX, "the checkpoint")


def is_valid_content_type(value: object) -> bool:
    """Return whether ``value`` is a string within the length limit that can be encoded as UTF-8."""
    return isinstance(value, str) and len(value) <= limits.CONTENT_TYPE_CHARS_MAX and replace_surrogates(value) == value


def estimate_size(item: OutcomeItem) -> int:
    """Estimate the encoded size in bytes of one attempt's report, so that a batch of reports stays within the request
    size limit.

    Any outcome that has a list as its body and no branch of its own is a failure. A failure's error text can take up to
    four bytes per character.
    """
    _id, _fence, outcome, body = item
    if body.__class__ is not list:
        return ITEM_BYTES
    if outcome in (COMPLETE, CONTINUE):
        return ITEM_BYTES + len(body[COMPLETE_RESULT])
    # The task has returned another task as its result. The body is only an ID and a parameter name.
    if outcome == FOLLOW:
        return 2 * ITEM_BYTES
    if outcome == PAUSE:
        return ITEM_BYTES + len(cbor.dumps(body))
    if outcome == LIMITED:
        adopted, wait = LimitedBody.decode(body)
        return ITEM_BYTES + len(cbor.dumps(adopted)) + (0 if wait is None else _wait_bytes(wait))
    if outcome == WAIT:
        return ITEM_BYTES + _wait_bytes(WaitBody.decode(body))
    failure = FailureBody.decode(body)
    reason_bytes = 0 if failure.facts is None else 4 * len(failure.facts.no_retry_reason)
    return ITEM_BYTES + min(4 * sum(map(len, failure.error)), limits.ERROR_TEXT_BYTES_MAX) + reason_bytes


def _wait_bytes(wait: WaitBody) -> int:
    return AWAITED_BYTES * wait.awaited_count + limits.ID_BYTES * len(wait.other_children or ())


def count_fitting(sizes: Iterable[int]) -> int:
    """Return how many of the leading items fit in one request. The first item always fits."""
    total = count = 0
    for size in sizes:
        total += size
        if total > BYTES_MAX and count:
            break
        count += 1
    return count


def build_error(type_: str, message: str, trace: str) -> AttemptError:
    """Return an attempt's error, truncated to the size limit.

    A long message loses its end. A long traceback loses its beginning, because its end shows where the error was
    raised.
    """
    budget = limits.ERROR_TEXT_BYTES_MAX
    error_type = replace_surrogates(type_[: limits.NAME_CHARS_MAX])
    budget -= len(error_type.encode())
    # Cut by characters first, so that a huge text is never encoded. The exact cuts below count bytes.
    message_bytes = replace_surrogates(message[:budget]).encode()
    trace_bytes = replace_surrogates(trace[-budget:]).encode()
    was_message_cut = len(message) > budget
    if was_message_cut or len(message_bytes) + len(trace_bytes) > budget:
        # The message has priority, but a share of the budget is reserved for the traceback.
        message_budget = budget - min(len(trace_bytes), budget // TRACEBACK_SHARE_DIVISOR)
        if len(message_bytes) > message_budget or was_message_cut:
            message_bytes = (
                message_bytes[: message_budget - len(_TRUNCATION_BYTES)].decode(errors="ignore").encode()
                + _TRUNCATION_BYTES
            )
    budget -= len(message_bytes)  # The traceback gets the rest.
    if len(trace) > limits.ERROR_TEXT_BYTES_MAX or len(trace_bytes) > budget:
        first_line = _TRUNCATION_BYTES.removeprefix(b"\n") + b"\n"  # The truncation mark, on a line of its own.
        kept_bytes = budget - len(first_line)
        trace_bytes = first_line + trace_bytes[max(0, len(trace_bytes) - kept_bytes) :]
    return AttemptError(error_type, message_bytes.decode(), trace_bytes.decode(errors="ignore"))


def attach_log(error: AttemptError, lines: Iterable[str]) -> AttemptError:
    """Return ``error`` with the attempt's last log lines inserted before the traceback.

    Only the newest lines that fit within the size limits are included. Storing them in the traceback lets every version
    of tq display them. They go first so that the traceback still ends with the location of the error.
    """
    budget = min(LOG_BYTES_MAX, limits.ERROR_TEXT_BYTES_MAX - sum(len(text.encode()) for text in error))
    budget -= len(LOG_HEADER) + 1
    recent_lines: list[str] = []
    for line in reversed(list(lines)):
        text = "  " + "\n    ".join(part for part in replace_surrogates(line).splitlines() if part.strip()) + "\n"
        budget -= len(text.encode())
        if budget < 0:
            break
        recent_lines.append(text)
    if not recent_lines:
        return error
    return error._replace(traceback=f"{LOG_HEADER}{''.join(reversed(recent_lines))}\n{error.traceback}")


def split_log(trace: str) -> tuple[str, str]:
    """Split a stored traceback into the log lines that ``attach_log`` prepended and the original traceback."""
    if not trace.startswith(LOG_HEADER):
        return "", trace
    lines, _blank, rest = trace[len(LOG_HEADER) :].partition("\n\n")
    # Remove the two spaces by which each log line was indented.
    return "\n".join(line[2:] for line in lines.splitlines()), rest


def replace_surrogates(text: str) -> str:
    """Replace lone surrogates, which can come from file names and JSON but cannot be encoded as UTF-8."""
    return text if text.isascii() else text.encode(errors="replace").decode()
