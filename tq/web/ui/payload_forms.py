"""The forms that edit a payload, either to change a queued task or to run a task again."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Final

from starlette.responses import Response

from tq.client.models import TaskInfo
from tq.client.specs import CONTENT_TYPE_DEFAULT, Retry, TaskSpec
from tq.errors import Conflict, InvalidState
from tq.model.enums import RUN_AGAIN_HEADER, RUN_HEADER
from tq.model.task_spec import JSON
from tq.util.libraries import find_message_format
from tq.web.api.http import read_form
from tq.web.api.idempotency import deduplicate_form
from tq.web.ui.health_summary import capitalize_first
from tq.web.ui.site import FORM_TOKEN_FIELD, PageRequest
from tq.web.ui.truncate import LINE_END, to_editable_text

RESUBMITTED: Final = "Submitted a new task, which is shown below."
_OTHER_EDIT: Final = "someone else has edited its arguments. Compare them with yours"


async def edit_payload(page: PageRequest) -> Response:
    """Replace a queued task's payload, unless it has changed since the form was rendered."""
    form, client = await read_form(page.request), page.context.client
    task: TaskInfo = await client.get(page.request.path_params["id"])
    back, is_outdated = f"/tasks/{task.id}", form.get("shown") != [hash_payload(task)]
    try:
        payload = _read_edited_payload(task, form, is_copy=False)
    except (ValueError, RecursionError) as error:
        # The next page's form is current, so this is the last chance to mention the other edit.
        cause = f"{_describe(task, error)}. Also, {_OTHER_EDIT}" if is_outdated else _describe(task, error)
        return page.site.redirect_with_error(back, f"The task was not changed, because {cause}.")
    if payload == task.payload:
        return page.site.redirect_with_flash(back, "The task already has these arguments.")
    if is_outdated:
        return page.site.redirect_with_error(back, f"The task was not changed, because {_OTHER_EDIT}.")
    if "confirmed" not in form and (question := _ask_about_names(task, payload)):
        return page.ask(f"{question} Its arguments cannot be changed once it has started. Save them?", form, back)
    try:
        await client.update(task.id, payload=payload)
    except InvalidState as error:
        return page.site.redirect_with_error(back, capitalize_first(error.message))
    return page.site.redirect_with_flash(back, "Saved the task's arguments.")


def hash_payload(task: TaskInfo) -> str:
    return sha256(task.payload or b"").hexdigest()


async def resubmit_task(page: PageRequest) -> Response:
    """Run a task again with the payload in the form, and redirect to the new task."""
    form = await read_form(page.request)
    original: TaskInfo = await page.context.client.get(page.request.path_params["id"])
    try:
        payload = _read_edited_payload(original, form, is_copy=True)
    except (ValueError, RecursionError) as error:
        return page.site.redirect_with_error(
            f"/tasks/{original.id}", f"The task was not submitted, because {_describe(original, error)}."
        )
    if "confirmed" not in form and (question := await _ask_about_rerun(page, original, payload)):
        return page.ask(f"{question} Submit it?", form, f"/tasks/{original.id}")
    # The form's unique token makes a double click submit only one copy.
    form_token = form.get(FORM_TOKEN_FIELD, [""])[0]
    client = deduplicate_form(page.context.client, form_token, "again", {"id": original.id, "payload": payload})
    try:
        if original.ended and payload == (original.payload or b""):
            submitted = await client.run_again(original.id)
        else:
            submitted = await client.submit_spec(_build_copy(original, payload))
    except (Conflict, InvalidState) as error:
        return page.site.redirect_with_error(f"/tasks/{original.id}", capitalize_first(error.message))
    return page.site.redirect_with_flash(f"/tasks/{submitted.id}", RESUBMITTED)


async def _ask_about_rerun(page: PageRequest, original: TaskInfo, payload: bytes) -> str:
    """Return what the user should know before a task runs again, or an empty string."""
    cautions = []
    if (await page.context.client.steps(original.id)).steps:
        cautions.append("The new task runs all steps again. Their effects, such as a payment, will be repeated.")
    if not original.depends_on:
        cautions.append(_ask_about_names(original, payload))
    elif (payload != original.payload or not original.ended) and _list_names(payload) <= _list_names(original.payload):
        cautions.append("The new task receives no results from other tasks, and fails if it needs them as arguments.")
    return " ".join(filter(None, cautions))


def _ask_about_names(task: TaskInfo, payload: bytes) -> str:
    """Return a warning if an edit has replaced an argument's name. Only a worker knows the function's parameters."""
    old, new = _list_names(task.payload), _list_names(payload)
    if task.celery is not None or not (old - new and new - old):
        return ""
    added, removed = (", ".join(sorted(names)) for names in (new - old, old - new))
    return f"The task would have the argument {added} instead of {removed}, and fails if that is misspelled."


def _list_names(payload: bytes | None) -> set[str]:
    return set(value) if isinstance(value := _parse_or_none(payload or b""), dict) else set()


def _parse_or_none(text: str | bytes) -> object:
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    return None


def _check_json(original: TaskInfo, text: str) -> None:
    """Raise ValueError if an edit has broken a JSON payload. The CLI and other languages often declare no type."""
    media_type = (original.content_type or CONTENT_TYPE_DEFAULT).partition(";")[0].strip().lower()
    old = _parse_or_none(original.payload or b"")
    looks_like_json = isinstance(old, dict | list) if original.payload else text.lstrip().startswith(("{", "["))
    is_json = media_type == JSON or (media_type == CONTENT_TYPE_DEFAULT and looks_like_json)
    if is_json and not isinstance(json.loads(text), dict) and isinstance(old, dict):
        raise ValueError("it must be an object with the names and values of the arguments")


def _describe(task: TaskInfo, error: Exception) -> str:
    return f"the payload is not valid JSON: {error}" if task.celery is None else f"the arguments are invalid: {error}"


def _build_copy(original: TaskInfo, payload: bytes) -> TaskSpec:
    """Return an independent task with the options that brokers report. The form lists those that it lacks."""
    headers = {name: text for name, text in original.headers.items() if name != RUN_HEADER}
    headers[RUN_AGAIN_HEADER] = original.id
    return TaskSpec(
        original.type,
        payload,
        original.queue,
        original.priority,
        tags=original.tags,
        headers=headers,
        timeout=original.timeout,
        retry=None if original.attempts_max is None else Retry(original.attempts_max),
        content_type=original.content_type or CONTENT_TYPE_DEFAULT,
    )


def get_editable_payload(task: TaskInfo) -> str | None:
    """Return the text that a form offers for editing: the task's payload, or a Celery task's arguments.

    Returns None if the data cannot be edited in a form.
    """
    if task.celery is None or (messages := find_message_format(task.payload)) is None:
        return to_editable_text(task.payload or b"", task.content_type)
    arguments = messages.extract_arguments(task.payload or b"")
    return None if arguments is None else to_editable_text(arguments, JSON)


def _read_edited_payload(original: TaskInfo, form: Mapping[str, Sequence[str]], *, is_copy: bool) -> bytes:
    """Return the payload from a form in which the user could edit that of the task ``original``.

    An unedited payload is returned byte for byte, and an edited one keeps its original line endings. For a Celery task,
    the form contains only the arguments, which go into the original message. ``is_copy`` detaches that message.

    Raises:
        ValueError: The Celery arguments are invalid, or a JSON payload is no longer valid JSON.
        RecursionError: The JSON is nested too deeply.
    """
    payload = original.payload or b""
    original_text = get_editable_payload(original)
    # The form could not offer this payload for editing, for example because it is binary.
    if original_text is None:
        return payload
    if original.celery is not None and (messages := find_message_format(payload)):
        build_message = messages.build_resubmission if is_copy else messages.replace_arguments
        return build_message(payload, form.get("payload", [original_text])[0].encode())
    if "payload" not in form:
        return payload
    edited_text = form["payload"][0].replace("\r\n", "\n")  # Browsers submit all line endings as CRLF.
    if edited_text == LINE_END.sub("\n", original_text):
        return payload
    _check_json(original, edited_text)
    line_end = next(iter(LINE_END.findall(original_text)), "\n")
    return edited_text.replace("\n", line_end).encode()
