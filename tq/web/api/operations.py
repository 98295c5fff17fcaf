"""An API operation: a handler function, with the request parameters derived from its signature.

Parameters that appear in the path are read from the path. The others are read from the query of a GET request, and from
the JSON body otherwise. A parameter called ``body`` receives the whole JSON body, and a ``**`` parameter is annotated
with the validators of several names.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from types import ModuleType
from typing import Any, Final, get_type_hints

import attrs

from tq.auth.permissions import Permission
from tq.errors import InvalidRequest
from tq.web.api.schemas import REQUIRED, ParameterGroup, RawBody, Validator, check_names, validate_fields

BODY: Final = "body"
NAME_PLACEHOLDER: Final = "~"
"""Replaces a name in the path when the name is sent in the query instead, because proxies decode ``%2F``."""


@attrs.frozen
class Operation:
    """One endpoint of the HTTP API.

    Attributes:
        permissions: The caller needs at least one of these.
        command: The equivalent CLI command, with parameter names in braces.
        get_status: Returns the HTTP status for the handler's result.
        statuses: All statuses that ``get_status`` can return.
    """

    method: str
    path: str
    handler: Callable[..., Awaitable[Any]]
    permissions: Permission
    command: str
    get_status: Callable[[Any], int]
    statuses: Sequence[int]
    validators: dict[str, Validator] = attrs.field(init=False)
    required: list[str] = attrs.field(init=False)
    groups: dict[str, ParameterGroup] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        """Collect the validators from the ``Annotated`` types of the handler's parameters, skipping the context."""
        hints = get_type_hints(self.handler, include_extras=True)
        parameters = list(inspect.signature(self.handler).parameters.values())[1:]
        validators: dict[str, Validator] = {}
        groups: dict[str, ParameterGroup] = {}
        for parameter in parameters:
            (validator,) = hints[parameter.name].__metadata__
            # `**kwargs` and parameter groups stand for several request parameters, so each has a mapping of validators.
            if parameter.kind is parameter.VAR_KEYWORD:
                validators.update(validator)
            elif isinstance(validator, ParameterGroup):
                groups[parameter.name] = validator
                validators.update(validator)
            else:
                validators[parameter.name] = validator
        required = [p.name for p in parameters if p.default is REQUIRED and p.name in validators]
        # The class is frozen, so ordinary assignment would fail.
        object.__setattr__(self, "validators", validators)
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
        """The parameter that receives the unparsed body, if any. All other parameters are then in the URL."""
        return next((name for name, validator in self.validators.items() if isinstance(validator, RawBody)), None)

    @property
    def has_json_body(self) -> bool:
        """Whether the endpoint reads its parameters, other than those in the path, from a JSON body."""
        allows_body = self.method in ("POST", "PUT", "PATCH")
        return (
            allows_body and self.raw_body_parameter is None and bool(set(self.validators) - set(self.path_parameters))
        )

    def get_query_parameters(self) -> dict[str, Validator]:
        """Return the validators of the parameters in the query string. An endpoint with a JSON body has none."""
        excluded = [*self.path_parameters, self.raw_body_parameter]
        return (
            {}
            if self.has_json_body
            else {name: validator for name, validator in self.validators.items() if name not in excluded}
        )

    def get_body_parameters(self) -> dict[str, Validator]:
        """Return the validators of the parameters in the JSON body, which are all that are not in the path."""
        return (
            {name: validator for name, validator in self.validators.items() if name not in self.path_parameters}
            if self.has_json_body
            else {}
        )

    @property
    def has_name_in_path(self) -> bool:
        """Whether the path has a ``{name}`` parameter, whose value may contain a slash."""
        return "{name}" in self.path

    def parse_request(
        self, path: Mapping[str, str], query: Mapping[str, Sequence[str]], document: Any
    ) -> dict[str, Any]:
        """Validate a request's path, query and body, and return the handler's keyword arguments. Raises InvalidRequest.

        ``document`` is the decoded JSON body, or None if the request has no body. A name that contains a slash is sent
        in the query, with ``NAME_PLACEHOLDER`` in the path. A handler parameter called ``body`` receives the whole
        document.
        """
        query = dict(query)
        if path.get("name") == NAME_PLACEHOLDER:
            check_names({**self.get_query_parameters(), "name": self.validators["name"]}, ["name"], query)
            path = {**path, "name": query.pop("name")[0]}
        arguments = {name: self.validators[name].parse(name, [text]) for name, text in path.items()}
        if self.has_json_body and query:
            name = next(iter(query))
            raise InvalidRequest(
                f"this endpoint takes no query parameters. Send {name} in the JSON body", detail={"field": name}
            )
        check_names(
            self.get_query_parameters(), [name for name in self.required if name in self.get_query_parameters()], query
        )
        arguments |= {name: self.validators[name].parse(name, texts) for name, texts in query.items()}
        body_parameters = self.get_body_parameters()
        if BODY in body_parameters:
            arguments[BODY] = body_parameters[BODY].validate("", document)
        elif body_parameters:
            document = {} if document is None else document
            if not isinstance(document, dict):
                raise InvalidRequest.of("body", document, "must be a JSON object")
            arguments |= validate_fields(
                body_parameters, [name for name in self.required if name in body_parameters], document, ""
            )
        # Many HTTP clients send an empty object with every request that can have a body.
        elif document is not None and (document != {} or self.method == "GET"):
            raise InvalidRequest("this endpoint takes no request body. Send the request without one")
        return self.group_arguments(arguments)

    def parse_form(self, form: Mapping[str, Sequence[str]]) -> dict[str, Any]:
        """Validate string parameters and return the handler's keyword arguments. Raises InvalidRequest."""
        check_names(self.validators, self.required, form)
        return self.group_arguments({name: self.validators[name].parse(name, texts) for name, texts in form.items()})

    def group_arguments(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Collect the arguments that the handler receives together, such as a list's filters, into one dictionary each.

        Raises InvalidRequest if a required group is empty.
        """
        for group, validators in self.groups.items():
            members = arguments[group] = {name: arguments.pop(name) for name in validators if name in arguments}
            if validators.is_required and not members:
                raise InvalidRequest(
                    "a filter is required, because an empty filter would match every task. "
                    f"Set at least one of {', '.join(validators)}"
                )
        return arguments


def endpoint[Handler: Callable[..., Awaitable[Any]]](
    method: str,
    path: str,
    permissions: Permission,
    command: str = "",
    *,
    get_status: Callable[[Any], int] = lambda _result: 200,
    statuses: Sequence[int] = (200,),
) -> Callable[[Handler], Handler]:
    """Mark a function as the handler of an ``Operation`` with these attributes. ``routes.py`` must list its module."""

    def mark(handler: Handler) -> Handler:
        # The operation is built later, because the handler's annotations can use names that are not defined yet.
        vars(handler)["build_operation"] = partial(
            Operation, method, path, handler, permissions, command, get_status, statuses
        )
        return handler

    return mark


def collect_operations(*modules: ModuleType) -> tuple[Operation, ...]:
    """Return the operations that these modules define, in order."""
    return tuple(
        member.build_operation()
        for module in modules
        for member in vars(module).values()
        if hasattr(member, "build_operation") and member.__module__ == module.__name__
    )


def get_created_status(_result: object) -> int:
    return 201
