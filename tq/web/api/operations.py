"""An operation: a function of ``tasks.py``, ``queues.py`` ..., read by its signature.

Names of the path are in the path; of a GET the others are in the query, else in a JSON document. An argument that
is named ``body`` is the whole document; ``**`` has the kinds of several.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, get_type_hints

import attrs

from tq.auth.permissions import Permission
from tq.errors import InvalidRequest
from tq.web.api.schemas import REQUIRED, ParameterGroup, RawBody, Validator, check_names, validate_fields

BODY: Final = "body"
NAME_PLACEHOLDER: Final = "~"
"""In the place of a name that stands in the query: proxies decode ``%2F``."""


@attrs.frozen
class Operation:
    """
    Attributes:
        needs: who has one of these permissions may ask it.
        command: the same on the command line, with the names of arguments in braces.
        status: of an answer, where that is not 200.
        statuses: all that it may have.
    """

    method: str
    path: str
    handler: Callable[..., Awaitable[Any]]
    permissions: Permission
    command: str = ""
    get_status: Callable[[Any], int] = lambda _answer: 200
    statuses: Sequence[int] = (200,)
    validators: dict[str, Validator] = attrs.field(init=False)
    required: list[str] = attrs.field(init=False)
    groups: dict[str, ParameterGroup] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        hints = get_type_hints(self.handler, include_extras=True)
        parameters = list(inspect.signature(self.handler).parameters.values())[1:]
        kinds: dict[str, Validator] = {}
        groups: dict[str, ParameterGroup] = {}
        for parameter in parameters:
            (kind,) = hints[parameter.name].__metadata__
            if parameter.kind is parameter.VAR_KEYWORD:
                kinds.update(kind)
            elif isinstance(kind, ParameterGroup):
                groups[parameter.name] = kind
                kinds.update(kind)
            else:
                kinds[parameter.name] = kind
        required = [p.name for p in parameters if p.default is REQUIRED and p.name in kinds]
        object.__setattr__(self, "validators", kinds)
        object.__setattr__(self, "required", required)
        object.__setattr__(self, "groups", groups)

    @property
    def name(self) -> str:
        return self.handler.__name__

    @property
    def path_parameters(self) -> list[str]:
        return re.findall(r"{(\w+)}", self.path)

    @property
    def raw_body_parameter(self) -> str | None:
        """The argument that is the body as it is. All others are in the address then."""
        return next((name for name, kind in self.validators.items() if isinstance(kind, RawBody)), None)

    @property
    def has_json_body(self) -> bool:
        is_change = self.method in ("POST", "PUT", "PATCH")
        return is_change and self.raw_body_parameter is None and bool(set(self.validators) - set(self.path_parameters))

    def get_query_parameters(self) -> dict[str, Validator]:
        elsewhere = [*self.path_parameters, self.raw_body_parameter]
        return {} if self.has_json_body else {n: kind for n, kind in self.validators.items() if n not in elsewhere}

    def get_body_parameters(self) -> dict[str, Validator]:
        return (
            {n: kind for n, kind in self.validators.items() if n not in self.path_parameters}
            if self.has_json_body
            else {}
        )

    @property
    def has_name_in_path(self) -> bool:
        """Its path has a name that may have a slash."""
        return "{name}" in self.path

    def parse_request(
        self, path: Mapping[str, str], query: Mapping[str, Sequence[str]], document: Any
    ) -> dict[str, Any]:
        """The arguments. document: None if there is none. Raises InvalidRequest."""
        query = dict(query)
        if path.get("name") == NAME_PLACEHOLDER:
            check_names({**self.get_query_parameters(), "name": self.validators["name"]}, ["name"], query)
            path = {**path, "name": query.pop("name")[0]}
        found = {name: self.validators[name].parse(name, [text]) for name, text in path.items()}
        if self.has_json_body and query:
            name = next(iter(query))
            raise InvalidRequest(
                f"this endpoint takes no query parameters. Send {name} in the JSON body", detail={"field": name}
            )
        check_names(
            self.get_query_parameters(), [name for name in self.required if name in self.get_query_parameters()], query
        )
        found |= {name: self.validators[name].parse(name, texts) for name, texts in query.items()}
        in_document = self.get_body_parameters()
        if BODY in in_document:
            found[BODY] = in_document[BODY].validate("", document)
        elif in_document:
            document = {} if document is None else document
            if not isinstance(document, dict):
                raise InvalidRequest.of("body", document, "must be a JSON object")
            found |= validate_fields(in_document, [name for name in self.required if name in in_document], document, "")
        elif document is not None:
            raise InvalidRequest("this endpoint takes no request body. Send the request without one")
        return self.group_arguments(found)

    def parse_form(self, given: Mapping[str, Sequence[str]]) -> dict[str, Any]:
        """The arguments, all of them as texts: of a form. Raises InvalidRequest."""
        check_names(self.validators, self.required, given)
        return self.group_arguments({name: self.validators[name].parse(name, texts) for name, texts in given.items()})

    def group_arguments(self, found: dict[str, Any]) -> dict[str, Any]:
        for group, kinds in self.groups.items():
            given = found[group] = {name: found.pop(name) for name in kinds if name in found}
            if kinds.is_required and not given:
                raise InvalidRequest(
                    "a filter is required, because an empty filter would match every task. "
                    f"Set at least one of {', '.join(kinds)}"
                )
        return found
