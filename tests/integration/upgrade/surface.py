"""Prints the public interface of the tq version on ``sys.path`` as JSON. Run it as ``python surface.py``.

It also runs against the previous release, so it imports only ``tq`` and its dependencies. With ``--settings``, it
prints only the settings, and runs against every release.

The output has two maps, both keyed by location, such as ``tq.Client.submit()`` or ``tq submit``. The first lists the
facts that a program can rely on, such as names, positions, types and defaults. The second lists what a program must
provide.
"""

import enum
import inspect
import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module, resources
from typing import Any, ParamSpec, TypeVar

import attrs

MODULES = [
    "tq",
    "tq.errors",
    "tq.testing",
    "tq.verdicts",
    "tq.worker.handlers",
    "tq.worker.context",
    "tq.contrib.celery",
    "tq.contrib.django",
    "tq.contrib.fastapi",
    "tq.contrib.logging",
    "tq.contrib.opentelemetry",
    "tq.contrib.outbox",
    "tq.contrib.pydantic_ai",
    "tq.contrib.sentry",
]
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
        if issubclass(obj, enum.Enum):
            offered[location].update(f"{member.name} = {member.value!r}" for member in obj)
            return
        if issubclass(obj, BaseException):
            offered[location].update(f"subclass of {base.__name__}" for base in obj.__mro__[1:])
            return
    if callable(obj):
        collect_call(location, obj)


def collect_call(location: str, call: Any) -> None:
    try:
        parameters = list(inspect.signature(call).parameters.values())
    except TypeError, ValueError:
        return
    offered[f"{location}()"].add("async def" if inspect.iscoroutinefunction(call) else "def")
    for position, parameter in enumerate(parameters):
        if parameter.name.startswith("_"):
            continue
        collect_default(f"{location}()", parameter.name, parameter.default)
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.POSITIONAL_ONLY):
            offered[f"{location}()"].add(f"position {position}")
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            offered[f"{location}()"].add(f"{parameter.name} at position {position}")
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            offered[f"{location}()"].add(parameter.name)
        if parameter.default is parameter.empty and parameter.kind not in (
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        ):
            required[f"{location}()"].add(parameter.name)


def collect_default(location: str, name: str, default: object) -> None:
    """Record a literal default. None usually stands for a value that is chosen later, so it says nothing."""
    if type(default) in (bool, int, float, str):
        offered[location].add(f"{name} defaults to {default!r}")


def collect_modules() -> None:
    from django.conf import settings

    settings.configure()
    for name in MODULES:
        module = import_module(name)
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
        if is_option:
            offered[location].update(
                f"{name} {'is a flag' if parameter.is_flag else 'takes a value'}" for name in names
            )
            offered[location].update([f"{names[0]} can be repeated"] if parameter.multiple else [])
        if isinstance(parameter.envvar, str):
            offered[location].add(f"{names[0]} is read from {parameter.envvar}")
        collect_default(location, names[0], parameter.default)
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
                collect_default(f"[{section.name}]", key.name, key.default)


def collect_http() -> None:
    from tq.web.api.openapi import build_document

    document = build_document()
    schemas = document["components"]["schemas"]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            location = f"{method.upper()} {path}"
            offered["HTTP"].add(location)
            offered[location].add(f"operation {operation.get('operationId')}")
            for parameter in operation.get("parameters", []):
                offered[location].update(describe_schema(parameter["name"], parameter.get("schema", {}), schemas))
                if parameter.get("required"):
                    required[location].add(parameter["name"])
            for media_type, content in operation.get("requestBody", {}).get("content", {}).items():
                schema = content.get("schema", {})  # Without a schema, the body can be any value.
                offered[f"{location} body"].update(describe_schema(media_type, schema, schemas))
                required[f"{location} body"].update(schema.get("required", ()))
            for status, response in operation["responses"].items():
                offered[f"{location} responses"].add(status)
                for media_type, content in response.get("content", {}).items():
                    facts = describe_schema(f"{status} {media_type}", content.get("schema", {}), schemas)
                    offered[f"{location} responses"].update(facts)
    offered["HTTP schemas"].update(schemas)


def describe_schema(path: str, schema: dict[str, Any], named: dict[str, Any]) -> Iterator[str]:
    """Yield each field below ``path`` with its types and its allowed values. ``named`` resolves references."""
    yield path
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        others = {key: value for key, value in named.items() if key != name}  # This ends a recursive schema.
        yield from describe_schema(path, named.get(name, {}), others)
    types = schema.get("type", [])
    yield from (f"{path} can be {type_}" for type_ in ([types] if isinstance(types, str) else types))
    yield from (f"{path} can be {value!r}" for value in schema.get("enum", []))
    for alternative in [*schema.get("anyOf", []), *schema.get("oneOf", []), *schema.get("allOf", [])]:
        yield from describe_schema(path, alternative, named)
    for name, field in schema.get("properties", {}).items():
        yield from describe_schema(f"{path}.{name}", field, named)
    if "items" in schema:
        yield from describe_schema(f"{path}[]", schema["items"], named)


def collect_grpc() -> None:
    from google.protobuf.descriptor_pb2 import FileDescriptorSet

    descriptors = resources.files("tq") / "web" / "tq.protoset"
    for file in FileDescriptorSet.FromString(descriptors.read_bytes()).file:
        for service in file.service:
            for method in service.method:
                offered[f"gRPC {file.package}.{service.name}.{method.name}"].update(
                    [
                        f"takes {'a stream of ' * method.client_streaming}{method.input_type}",
                        f"returns {'a stream of ' * method.server_streaming}{method.output_type}",
                    ]
                )
        collect_grpc_types(f"gRPC {file.package}", file.message_type, file.enum_type)


def collect_grpc_types(scope: str, messages: Any, enums: Any) -> None:
    for message in messages:
        location = f"{scope}.{message.name}"
        offered[scope].add(message.name)
        for field in message.field:
            type_ = field.type_name or field.Type.Name(field.type)
            label = "optional" if field.proto3_optional else field.Label.Name(field.label)
            offered[location].add(f"{label} {type_} {field.name} = {field.number}")
        collect_grpc_types(location, message.nested_type, message.enum_type)
    for enum_type in enums:
        offered[f"{scope}.{enum_type.name}"].update(f"{value.name} = {value.number}" for value in enum_type.value)


def collect_protocol() -> None:
    from tq.protocol import messages

    for name, message in vars(messages).items():
        if inspect.isclass(message) and issubclass(message, messages.Message) and attrs.has(message):
            offered[f"message {name}"].update(
                f"{position} {field.name}" for position, field in enumerate(attrs.fields(message))
            )


if __name__ == "__main__":
    collect_configuration()
    if "--settings" not in sys.argv:
        collect_modules()
        collect_commands()
        collect_http()
        collect_grpc()
        collect_protocol()
    print(json.dumps([{location: sorted(names) for location, names in side.items()} for side in (offered, required)]))
