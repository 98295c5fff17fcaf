"""Prints the public interface of the tq version on ``sys.path`` as JSON. Run it as ``python surface.py``.

It also runs against old releases, so it imports only ``tq`` and its dependencies. The output has two maps, both keyed
by location, such as ``tq.Client.submit()`` or ``tq submit``. The first lists the available names, and the second lists
the required ones.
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
offered: dict[str, set[str]] = defaultdict(set)
required: dict[str, set[str]] = defaultdict(set)


def collect_python(location: str, obj: Any) -> None:
    offered[location.rpartition(".")[0]].add(location.rpartition(".")[2])
    if inspect.isclass(obj):
        for name, member in inspect.getmembers(obj):
            if not name.startswith("_"):
                offered[location].add(name)
                if inspect.isfunction(member) or inspect.ismethod(member):
                    collect_call(f"{location}.{name}", member)
        if issubclass(obj, BaseException):
            return
    if callable(obj):
        collect_call(location, obj)


def collect_call(location: str, call: Any) -> None:
    try:
        parameters = list(inspect.signature(call).parameters.values())
    except (TypeError, ValueError):
        return
    for position, parameter in enumerate(parameters):
        if parameter.name.startswith("_"):
            continue
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.POSITIONAL_ONLY):
            offered[f"{location}()"].add(f"{position}")
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            offered[f"{location}()"].add(parameter.name)
        if parameter.default is parameter.empty and parameter.kind not in (
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        ):
            required[f"{location}()"].add(parameter.name)


def collect_modules() -> None:
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["django_tasks"])
    for name in MODULES:
        try:
            module = import_module(name)
        except ImportError:
            continue  # This version does not have the module.
        public = getattr(module, "__all__", None) or [
            member
            for member, obj in vars(module).items()
            if not member.startswith("_")
            and getattr(obj, "__module__", None) == name
            and not isinstance(obj, TypeVar | ParamSpec)
        ]
        for member in public:
            collect_python(f"{name}.{member}", getattr(module, member))


def collect_commands() -> None:
    from typer.main import get_command

    from tq.cli import main

    make: Any = getattr(main, "new_app", None)
    collect_command("tq", get_command(make() if make else main.app))


def collect_command(location: str, command: Any) -> None:
    for parameter in command.params:
        is_option = parameter.param_type_name == "option"
        names = (
            [*parameter.opts, *parameter.secondary_opts]
            if is_option
            else [(parameter.metavar or parameter.name).lower()]
        )
        offered[location].update(names)
        if parameter.required:
            required[location].add(names[0])
    for name, subcommand in getattr(command, "commands", {}).items():
        offered[location].add(name)
        collect_command(f"{location} {name}", subcommand)


def collect_configuration() -> None:
    from tq.config import Config

    for section in attrs.fields(attrs.resolve_types(Config)):
        offered["configuration"].add(section.name)
        if attrs.has(section.type):
            for key in attrs.fields(attrs.resolve_types(section.type)):
                offered[f"[{section.name}]"].add(key.name)


def collect_http() -> None:
    try:
        openapi = import_module("tq.web.openapi")  # Since 0.4.0, this path is an alias.
    except ImportError:
        return
    document = (getattr(openapi, "build_document", None) or openapi.document)()  # renamed in 0.4.0
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            location = f"{method.upper()} {path}"
            offered["HTTP"].add(location)
            for parameter in operation.get("parameters", []):
                offered[location].add(parameter["name"])
                if parameter.get("required"):
                    required[location].add(parameter["name"])
            for content in operation.get("requestBody", {}).get("content", {}).values():
                schema = content.get("schema", {})  # Without a schema, the body can be any value.
                offered[f"{location} body"].update(schema.get("properties", ()))
                required[f"{location} body"].update(schema.get("required", ()))
            offered[f"{location} answers"].update(operation["responses"])
    for name, schema in document["components"]["schemas"].items():
        offered[f"HTTP {name}"].update(schema.get("properties", ()))


def collect_protocol() -> None:
    from tq.protocol import messages

    for name, message in vars(messages).items():
        if inspect.isclass(message) and issubclass(message, messages.Message) and attrs.has(message):
            for position, field in enumerate(attrs.fields(message)):
                offered[f"message {name}"].add(f"{position} {field.name}")


if __name__ == "__main__":
    collect_modules()
    collect_commands()
    collect_configuration()
    collect_http()
    collect_protocol()
    print(json.dumps([{location: sorted(names) for location, names in side.items()} for side in (offered, required)]))
