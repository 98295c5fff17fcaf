"""Finds the data of errors that is not in ordinary attributes. No library is imported."""

import json
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple

from tq.durable.errors.stand_ins import TRUTH_VALUE

_RETRY_HEADERS: Final = ("retry-after",)
_OBJECT_WITHOUT_ATTRIBUTE: Final = vars(AttributeError)["obj"]
"""This field is never stored, because it can be any value of the step, such as a token, and no message shows it."""


class Excerpt(NamedTuple):
    """An object of which only its text and these attributes are stored."""

    value: Any
    attributes: dict[str, Any]


class HeaderExcerpt(NamedTuple):
    """Some HTTP headers by their lowercase names. An absent header has the value None."""

    values: dict[str, str | None]


def has_earlier_wording(error: BaseException, message: str) -> bool:
    """Return whether ``message`` is the text that ``error`` had before Python 3.15, and differs from its text now."""
    subprocess = sys.modules.get("subprocess")
    if subprocess is None or type(error).__str__ is not subprocess.CalledProcessError.__str__:
        return False
    failed: Any = error
    return str(error) != message == f"Command '{failed.cmd}' returned non-zero exit status {failed.returncode}."


def native_fields(error: BaseException) -> dict[str, Any]:
    """Return the fields that are implemented in C, such as ``errno``. Only an ``OSError``'s can have any type."""
    names = [
        name
        for cls in type(error).__mro__
        for name, member in vars(cls).items()
        if isinstance(member, MemberDescriptorType) and getattr(type(error), name) is member
        if member is not _OBJECT_WITHOUT_ATTRIBUTE
    ]
    fields = {name: getattr(error, name, None) for name in names}
    return {name: value for name, value in fields.items() if type(value) in (str, int) or _is_os_field_set(error, name)}


def _is_os_field_set(error: BaseException, name: str) -> bool:
    if not isinstance(error, OSError) or name not in ("errno", "strerror", "filename", "filename2"):
        return False
    if getattr(error, name, None) is not None:
        return True
    # An unset field also reads as None. Only the text, as in "[Errno None] failed", shows that it was set to None.
    return name in ("errno", "strerror") and OSError.__str__(error) != BaseException.__str__(error)


def copyable_state(error: BaseException) -> dict[str, Any]:
    """Return the plain replacements for attributes that an error's own ``__reduce__`` offers, as psycopg's does."""
    if type(error).__setstate__ is not BaseException.__setstate__:  # The state may have any format.
        return {}
    original = dict(vars(error))
    try:
        reduced: Any = error.__reduce__()
        return {
            name: value
            for name, value in reduced[2].items()
            if type(value) is dict and original.get(name, value) is not value
        }
    except Exception:  # noqa: BLE001  # The class offers no state, or forbids copying.
        return {}
    finally:
        vars(error).update(original)  # Some classes replace their attributes in place.


def library_attributes(error: Any, attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes to store instead of those that cannot be serialized, or in addition to them."""
    found: dict[str, Any] = {}
    if response := _response_excerpt(attributes.get("response")):
        found["response"] = response
    if _is_instance(error, "aiohttp", "ClientResponseError") and (request := error.request_info):
        # The error's message already contains this URL.
        found["request_info"] = Excerpt(request, {"method": request.method, "real_url": Excerpt(request.real_url, {})})
    elif _is_instance(error, "psycopg2", "Error") and error.pgcode:
        # This property reads the database's response, without which it would return None for every field.
        names = [name for name in dir(error.diag) if not name.startswith("_")]
        found["diag"] = Excerpt(error.diag, {name: getattr(error.diag, name) for name in names})
    elif _is_instance(error, "django.core.exceptions", "ValidationError") and attributes.get("params"):
        # A message with a plural form is empty until it is formatted.
        found["message"] = str(error.message) or str(error.message % error.params).replace("%", "%%")
    return found


def is_headers(name: object, value: Any) -> bool:
    """Return whether an error's attribute holds HTTP headers whose names are case-insensitive."""
    return (
        name in ("headers", "hdrs")
        and not isinstance(value, dict)
        and (isinstance(value, Mapping) or _is_instance(value, "email.message", "Message"))
    )


def is_lazy_text(value: Any) -> bool:
    """Return whether a value is one of Django's lazy translations, which has the methods of a string."""
    return _is_instance(value, "django.utils.functional", "Promise") and hasattr(type(value), "casefold")


def stripe_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of an object in a Stripe response, or None. Unlike its attributes, they lack the API key."""
    if not _is_instance(value, "stripe", "StripeObject"):
        return None
    # In older versions of the library, these objects are dicts, and `to_dict` is deprecated.
    return {name: value[name] for name in (value if isinstance(value, dict) else value.to_dict())}


def _response_excerpt(response: Any) -> Excerpt | None:
    """Return the status and retry headers of an HTTP response such as those of requests and httpx, or None."""
    status, headers = getattr(response, "status_code", None), getattr(response, "headers", None)
    if not isinstance(status, int) or not isinstance(headers, Mapping):
        return None
    lowered = {str(name).lower(): value for name, value in headers.items()}
    kept = {name: str(lowered[name]) if name in lowered else None for name in _RETRY_HEADERS}
    # Handlers often test `if error.response` before they read the status.
    return Excerpt(response, {"status_code": status, "headers": HeaderExcerpt(kept), TRUTH_VALUE: bool(response)})


def _is_instance(value: Any, module: str, class_name: str) -> bool:
    return issubclass(type(value), getattr(sys.modules.get(module), class_name, ()))


# ---- Pydantic's ValidationError ----------------------------------------------------------------------


WORDING: Final = "_tq_wording"
"""The attribute in a stored record's details that has the error's text, and the problem types that have links."""


def is_validation_error(cls: type) -> bool:
    """Return whether ``cls`` is Pydantic's ``ValidationError``, without importing Pydantic."""
    # A subclass that supplies a stored text is equal to its base.
    return bool(cls == getattr(sys.modules.get("pydantic_core"), "ValidationError", None))


def dump_validation_error(error: Any) -> tuple[Any, ...]:
    """Return the JSON-compatible arguments from which ``load_validation_error`` rebuilds the error.

    The invalid inputs are left out if the model hides them, or if they cannot be represented as JSON.
    """
    _constructor, (title, _details, input_type, hides_input) = error.__reduce__()
    try:
        details = error.json(include_url=False, include_input=not hides_input)
    except ValueError:
        details, hides_input = error.json(include_url=False, include_input=False, include_context=False), True
    return title, json.loads(details), input_type, hides_input


def load_validation_error(
    title: str, details: list[dict[str, Any]], input_type: str, hides_input: bool, linked_types: Collection[str] = ()
) -> Exception:
    """Rebuild a ``ValidationError`` with the stored type, location, message, context and input of each problem.

    ``input_type`` is Pydantic's name for the kind of data that was validated, such as ``"json"``. With ``hides_input``,
    the error's message omits the invalid values. Only problems of the ``linked_types`` get their links back.
    """
    core: Any = sys.modules["pydantic_core"]

    def load_problem(detail: dict[str, Any]) -> dict[str, Any]:
        place = {"loc": tuple(detail["loc"]), "input": detail.get("input")}
        if detail["type"] in linked_types:
            known = place | {name: detail[name] for name in ("type", "ctx") if name in detail}
            # Pydantic builds a known type's message from the context, which JSON or another version may have changed.
            with suppress(KeyError, TypeError, ValueError):
                (built,) = core.ValidationError.from_exception_data(title, [known], input_type).errors()
                if (built["msg"], built.get("ctx")) == (detail["msg"], detail.get("ctx")):
                    return known
        return {**place, "type": core.PydanticCustomError(detail["type"], detail["msg"], detail.get("ctx"))}

    problems = [load_problem(detail) for detail in details]
    error: Exception = core.ValidationError.from_exception_data(title, problems, input_type, hides_input)
    return error
