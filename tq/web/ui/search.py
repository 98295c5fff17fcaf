"""The search box, and the filters that find a text in the form in which pages display it."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from starlette.responses import RedirectResponse, Response

from tq import limits
from tq.client.async_client import AsyncClient
from tq.errors import InvalidRequest, NotFound
from tq.web.api.tasks import LIST_TIMEOUT_MARGIN_S, SCAN_TIMEOUT_S
from tq.web.overview import gather
from tq.web.ui.parameters import strip_ellipsis
from tq.web.ui.site import SEE_OTHER, PageRequest
from tq.web.ui.task_list import fetch_completions

ID_DIGITS_MIN: Final = 6
TYPES_MAX: Final = 8
_ARGUMENT: Final = re.compile(r"\w+=")
_DISPLAYED_TOKEN: Final = re.compile(
    r"""'(?P<single>(?:\\.|[^'\\])*)(?P<closed>'?)|(?P<double>"(?:\\.|[^"\\])*"?)|(?P<name>\w+)=|[,:] |\bNone\b"""
)
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]+")
_PROMISE_KEY: Final = re.compile(r"key='([^']+)'")

type Query = dict[str, Any]


async def search(page: PageRequest) -> Response:
    """Redirect to the search text's first match, trying IDs, queues, task types, errors, owners, tags and keys."""
    text = page.request.query_params.get("q", "").strip()
    client, renderer = page.context.client, page.site.renderer
    digits = strip_ellipsis(text).replace("-", "").lower()
    is_id = len(digits) >= ID_DIGITS_MIN and all(character in "0123456789abcdef" for character in digits)
    is_complete = True
    for name in ("id_prefix", "id_suffix") if is_id else ():
        ids, has_ended = await _find_tasks(client, {name: digits})
        if len(ids) == 1:
            return page.site.redirect(f"/tasks/{ids[0]}")
        if ids:
            return RedirectResponse(renderer.tasks_url(**{name: digits}), SEE_OTHER)
        is_complete &= has_ended
    if any(queue.name == text for queue in await client.queues()):
        return RedirectResponse(renderer.queue_url(text), SEE_OTHER)
    for name in ("type", "error", "owner", "tag", "key", "message") if text else ():
        if name == "error" and await find_spellings(client, {"type": text}):
            return RedirectResponse(renderer.tasks_url(type=text), SEE_OTHER)  # The list resolves the short name.
        ids, has_ended = await _find_tasks(client, {name: text})
        if ids:
            return RedirectResponse(renderer.tasks_url(**{name: text}), SEE_OTHER)
        is_complete &= has_ended
    if _ARGUMENT.match(text):
        return RedirectResponse(renderer.tasks_url(payload=text), SEE_OTHER)
    error = NotFound(
        f"no {'' if is_complete else 'recent '}task's ID, queue, type, error, owner, tag or key matches {text[:100]!r}"
    )
    title = "No results" if is_complete else "The search stopped early"
    return page.site.show_error(page.request, error, search_text=text, title=title, visitor=page.visitor)


async def find_spellings(client: AsyncClient, filters: Mapping[str, Any]) -> list[Query]:
    """Return the changes to a task type or to displayed arguments with which the filters may match tasks.

    The brokers compare stored text, because a looser filter would also widen bulk operations.
    """
    full_names = await _list_full_names(client, filters["type"]) if "type" in filters else ()
    changes: list[Query] = [{"type": name} for name in full_names]
    if _ARGUMENT.match(text := filters.get("payload", "")):
        spellings = [to_json(text, space) for space in ("", " ")]
        spellings += [_NOT_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], spelling) for spelling in spellings]
        changes += [{"payload": spelling} for spelling in dict.fromkeys(spellings)]
        if key := _PROMISE_KEY.fullmatch(text):
            changes.append({"payload": None, "key": key[1]})
    found = await gather(*[partial(_find_tasks, client, {**filters, **change}) for change in changes])
    return [change for change, (ids, has_ended) in zip(changes, found, strict=True) if ids or not has_ended]


def to_json(displayed: str, space: str) -> str:
    """Convert the start of a list of displayed arguments, such as ``to='ana', n=3``, to the text in a JSON payload."""

    def convert(token: re.Match[str]) -> str:
        if token["single"] is not None:
            text = json.dumps(re.sub(r"\\(['\\])", r"\1", token["single"]), ensure_ascii=False)
            return text if token["closed"] else text[:-1]
        if token["name"]:
            return f'"{token["name"]}":{space}'
        return token["double"] or ("null" if token[0] == "None" else token[0][0] + space)

    return _DISPLAYED_TOKEN.sub(convert, displayed.removesuffix("…"))


async def _list_full_names(client: AsyncClient, short_name: str) -> Sequence[str]:
    """Return the known task types that end with a name, as graphs show them."""
    completions, recent = await gather(
        lambda: fetch_completions(client), lambda: client.list(limit=limits.LIST_TASKS_MAX)
    )
    known = {*completions["type"], *[task.type for task in recent.tasks]}
    return sorted(name for name in known if name.endswith(f".{short_name}"))[:TYPES_MAX]


async def _find_tasks(client: AsyncClient, filters: Query) -> tuple[list[str], bool]:
    """Return the IDs of up to two matching tasks, and whether the search has covered all tasks."""
    with suppress(InvalidRequest):  # The text is not a valid value for this filter.
        found = await client.list(limit=2, timeout=SCAN_TIMEOUT_S + LIST_TIMEOUT_MARGIN_S, **filters)
        return [task.id for task in found.tasks], found.cursor is None
    return [], True
