"""The form that changes a queued task's due time or priority."""

from collections.abc import Mapping
from datetime import datetime, timedelta, timezone

from tq.errors import InvalidRequest
from tq.web.api.tasks import TIMESTAMP


def to_parameters(form: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Convert the form's fields to the parameters of ``update_task``. An empty field changes nothing.

    ``due`` is a local time. The page's script adds its ``utc_offset`` in minutes, and without the script it is UTC.
    """
    parameters = {name: texts for name, texts in form.items() if any(texts)}
    offset, due = parameters.pop("utc_offset", ["0"])[0], parameters.pop("due", [""])[0]
    if due:
        try:
            moment = datetime.fromisoformat(due)
            zone = moment.tzinfo or timezone(timedelta(minutes=int(offset)))
            parameters["not_before"] = [f"{moment.replace(tzinfo=zone).timestamp():.3f}"]
        except (ValueError, OverflowError) as error:
            raise InvalidRequest.of("due", due, "must be a date and time, such as 2030-01-31T09:00") from error
    if parameters.keys() == {"id"}:
        raise InvalidRequest("the task was not changed, because both fields are empty. Enter a due time or a priority")
    return parameters


def find_past_time(parameters: Mapping[str, list[str]], now_s: float) -> float | None:
    """Return the new due time if it has passed. A mistyped date would otherwise start the task immediately."""
    if "not_before" not in parameters:
        return None
    due: float = TIMESTAMP.parse("due", parameters["not_before"])
    return due if due < now_s else None
