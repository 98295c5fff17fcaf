"""Generate the configuration reference from each setting's description, type, range and default.

``cli_reference.py`` inserts it between two markers in docs/reference/configuration.md, and preserves the rest of
the page.
"""

import inspect
from collections.abc import Callable
from typing import Any, Literal, get_args, get_origin

import attrs

from tq import config, limits
from tq.cli import times
from tq.config import validators

BEGIN = "<!-- From here on: python -m tests.tools.docs.cli_reference docs/reference/configuration.md -->"
END = "<!-- From here on by hand -->"
UNITS = {"_ms": "ms", "_bytes": "bytes"}
"""The unit for each suffix of a setting's name."""
TEXTS: dict[Callable[..., None] | None, str] = {
    validators.validate_name: f"string, 1 – {limits.NAME_CHARS_MAX} characters",
    validators.validate_directory: "directory",
    validators.validate_address: "`host:port`",
    validators.validate_optional_address: "`host:port`",
    validators.validate_http_address: "`auto`, `host:port` or empty",
    validators.validate_hosts: "host names",
    validators.validate_path_prefix: "URL path",
    validators.validate_optional_url: "`https://…`",
    validators.validate_origins: "`https://…`",
    validators.validate_networks: "IP addresses or networks",
    None: "file",
}
"""A description of the valid values of a string setting, keyed by its validator."""


def generated() -> str:
    """Return the Markdown for all sections, including the markers."""
    return "\n".join([f"{BEGIN}\n", *(_section(name, cls) for name, cls in config.SECTIONS.items()), END])


def _section(section: str, cls: type) -> str:
    lines = [f"## [{section}]\n", f"{inspect.getdoc(cls)}\n"]
    lines += ["| Setting | Type | Default | Description |", "|---|---|---|---|"]
    for field in attrs.fields(attrs.resolve_types(cls)):
        description = " ".join(filter(None, (field.metadata["comment"], field.metadata["more"])))
        cells = (f"`{field.name}`", kind(field), default(field), description.replace("|", "\\|"))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, ""])


def kind(field: attrs.Attribute[Any]) -> str:
    """Describe the valid values of a setting."""
    if field.type == tuple[config.PeerEntry, ...]:
        *smaller, largest = (str(size) for size in config.CLUSTER_SIZES if size)
        return f"{', '.join(smaller)} or {largest} nodes"
    if get_origin(field.type) is Literal:
        return ", ".join(f'`"{choice}"`' for choice in get_args(field.type))
    if isinstance(field.validator, validators.Between):
        return f"integer, {field.validator.low:,} – {field.validator.high:,}"
    assert field.validator in TEXTS, f"{field.name}: describe the values that its validator accepts in TEXTS"
    return TEXTS[field.validator]


def unit(name: str) -> str:
    """Return the unit that a setting's name ends in, ignoring ``_min`` and ``_max``, or an empty string."""
    bare = name.removesuffix("_max").removesuffix("_min")
    return next((unit for end, unit in UNITS.items() if bare.endswith(end)), "")


def default(field: attrs.Attribute[Any]) -> str:
    """Format a setting's default. Large durations and sizes are also shown in a larger unit."""
    value = field.default
    if not isinstance(value, int):
        return f'`"{value}"`' if value else "none"
    readable = ""
    if unit(field.name) == "ms" and value >= 1_000:
        readable = f" ({times.format_duration(value / 1_000)})"
    elif unit(field.name) == "bytes" and value >= limits.MIB:
        readable = f" ({value / limits.MIB:g} MiB)"
    return f"{value:,}{readable}"
