"""Reads the query parameters that several pages accept."""

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import urlencode

from starlette.requests import Request

from tq.web.api.operations import NAME_PLACEHOLDER
from tq.web.api.schemas import Number
from tq.web.ui.site import PageRequest

ROWS_SHOWN: Final = 100


DIGITS_MAX: Final = 12


def paginate[T](request: Request, rows: Sequence[T]) -> tuple[Sequence[T], dict[str, int]]:
    """Return the rows of the page that the ``skip`` parameter selects, and that page's position in the list."""
    skip = get_int_parameter(request, "skip")
    if skip >= len(rows):  # The list has shrunk since the link was rendered.
        skip = 0
    shown = rows[skip : skip + ROWS_SHOWN]
    return shown, {"skip": skip, "end": skip + len(shown), "total": len(rows)}


def get_path_name(request: Request) -> str:
    """Return the ``name`` in a page's path. A name that contains a slash is in the query instead."""
    name: str = request.path_params["name"]
    return request.query_params.get("name", "") if name == NAME_PLACEHOLDER else name


def get_int_parameter(request: Request, name: str) -> int:
    """Return a query parameter as a non-negative integer, or 0 if it is missing or invalid."""
    text = request.query_params.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= DIGITS_MAX else 0


def convert_age_to_timestamp(page: PageRequest, within: str) -> str:
    """Convert the ``within`` parameter, a task's maximum age in seconds, to the earliest submission time."""
    age_s = Number().parse("within", [within])
    return str(page.site.now_s() - age_s)


def read_filters(request: Request) -> dict[str, list[str]]:
    """Return the values of each query parameter that are not empty, as in ``state=dead&state=pending``."""
    filters: dict[str, list[str]] = {}
    for name, text in request.query_params.multi_items():
        if value := _trim(name, text):
            filters.setdefault(name, []).append(value)
    return filters


def to_query(parameters: Mapping[str, Sequence[str]]) -> str:
    return urlencode(parameters, doseq=True)


def strip_ellipsis(text: str) -> str:
    """Remove the dots with which a page, or a user, has shortened an ID."""
    return text.strip(".… ")


def _trim(name: str, text: str) -> str:
    if name in ("id_prefix", "id_suffix"):
        return strip_ellipsis(text)
    return text if name == "payload" else text.strip()  # A space can matter in a search of the arguments.
