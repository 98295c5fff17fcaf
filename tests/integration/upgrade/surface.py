"""What programs, scripts and files can say to tq: ``python surface.py`` prints it as JSON, for the code that is on the
path. It runs with released code, too, so it imports nothing but ``tq`` and what that needs.

``offers``: by place, what is there, as ``tq.Client.submit`` with its parameters, ``tq submit`` with its options.
``asks``: by place, what must be given.
"""

from __future__ import annotations

import inspect
import json
from collections import defaultdict
from importlib import import_module
from typing import Any, ParamSpec, TypeVar

import attrs

MODULES = [
    "tq", "tq.testing", "tq.verdicts", "tq.worker.handlers", "tq.worker.context", "tq.contrib.celery",
    "tq.contrib.django", "tq.contrib.fastapi", "tq.contrib.opentelemetry",
]  # fmt: skip
offers: dict[str, set[str]] = defaultdict(set)
asks: dict[str, set[str]] = defaultdict(set)


def look_at_python(place: str, thing: Any) -> None:
    offers[place.rpartition(".")[0]].add(place.rpartition(".")[2])
    if inspect.isclass(thing):
        for name, own in inspect.getmembers(thing):
            if not name.startswith("_"):
                offers[place].add(name)
                if inspect.isfunction(own) or inspect.ismethod(own):
                    look_at_call(f"{place}.{name}", own)
        if issubclass(thing, BaseException):
            return
    if callable(thing):
        look_at_call(place, thing)


def look_at_call(place: str, call: Any) -> None:
    try:
        parameters = list(inspect.signature(call).parameters.values())
    except (TypeError, ValueError):
        return
    for position, one in enumerate(parameters):
        if one.name.startswith("_"):
            continue
        if one.kind in (one.POSITIONAL_OR_KEYWORD, one.POSITIONAL_ONLY):
            offers[f"{place}()"].add(f"{position}")
        if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY):
            offers[f"{place}()"].add(one.name)
        if one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            asks[f"{place}()"].add(one.name)


def look_at_modules() -> None:
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["django_tasks"])
    for name in MODULES:
        try:
            module = import_module(name)
        except ImportError:
            continue  # this version has no such module
        public = getattr(module, "__all__", None) or [
            own
            for own, thing in vars(module).items()
            if not own.startswith("_")
            and getattr(thing, "__module__", None) == name
            and not isinstance(thing, TypeVar | ParamSpec)
        ]
        for own in public:
            look_at_python(f"{name}.{own}", getattr(module, own))


def look_at_commands() -> None:
    from typer.main import get_command

    from tq.cli import main

    make: Any = getattr(main, "new_app", None)
    look_at_command("tq", get_command(make() if make else main.app))


def look_at_command(place: str, command: Any) -> None:
    for parameter in command.params:
        is_option = parameter.param_type_name == "option"
        names = (
            [*parameter.opts, *parameter.secondary_opts]
            if is_option
            else [(parameter.metavar or parameter.name).lower()]
        )
        offers[place].update(names)
        if parameter.required:
            asks[place].add(names[0])
    for name, part in getattr(command, "commands", {}).items():
        offers[place].add(name)
        look_at_command(f"{place} {name}", part)


def look_at_configuration() -> None:
    from tq.config import Config

    for section in attrs.fields(attrs.resolve_types(Config)):
        offers["configuration"].add(section.name)
        if attrs.has(section.type):
            for key in attrs.fields(attrs.resolve_types(section.type)):
                offers[f"[{section.name}]"].add(key.name)


def look_at_http() -> None:
    try:
        openapi = import_module("tq.web.openapi")  # Since 0.4.0, this path is an alias.
    except ImportError:
        return
    document = (getattr(openapi, "build_document", None) or openapi.document)()  # renamed in 0.4.0
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            place = f"{method.upper()} {path}"
            offers["HTTP"].add(place)
            for parameter in operation.get("parameters", []):
                offers[place].add(parameter["name"])
                if parameter.get("required"):
                    asks[place].add(parameter["name"])
            for content in operation.get("requestBody", {}).get("content", {}).values():
                schema = content.get("schema", {})  # none: any value
                offers[f"{place} body"].update(schema.get("properties", ()))
                asks[f"{place} body"].update(schema.get("required", ()))
            offers[f"{place} answers"].update(operation["responses"])
    for name, schema in document["components"]["schemas"].items():
        offers[f"HTTP {name}"].update(schema.get("properties", ()))


def look_at_protocol() -> None:
    from tq.protocol import messages

    for name, message in vars(messages).items():
        if inspect.isclass(message) and issubclass(message, messages.Message) and attrs.has(message):
            for position, field in enumerate(attrs.fields(message)):
                offers[f"message {name}"].add(f"{position} {field.name}")


if __name__ == "__main__":
    look_at_modules()
    look_at_commands()
    look_at_configuration()
    look_at_http()
    look_at_protocol()
    print(json.dumps([{place: sorted(names) for place, names in side.items()} for side in (offers, asks)]))
