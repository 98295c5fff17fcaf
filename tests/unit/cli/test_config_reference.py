"""Tests for the generated configuration reference."""

import re
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.tools.docs import config_reference
from tq import config

FIELDS = {
    (section, field.name): field
    for section, cls in config.SECTIONS.items()
    for field in attrs.fields(attrs.resolve_types(cls))
}


def row(section: str, name: str) -> list[str]:
    part = config_reference.generated().split(f"\n## [{section}]\n")[1].split("\n## ")[0]
    (line,) = re.findall(rf"^\| `{name}` \|.*$", part, re.MULTILINE)
    return [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]


@pytest.mark.parametrize(
    ("section", "name", "expected"),
    [
        ("node", "id", ['`"n1"`', "string, 1 – 128 characters"]),
        ("node", "listen", ['`"127.0.0.1:7379"`', "`host:port`"]),
        ("node", "peer_listen", ['`"127.0.0.1:7380"`', "`host:port`"]),
        ("node", "data_dir", ['`"tq-data"`', "directory"]),
        ("cluster", "peers", ["none", "1, 3, 5 or 7 nodes"]),
        ("cluster", "secret_file", ["none", "file"]),
        ("leases", "lease_ms", ["30,000 (30s)", "integer, 200 – 86,400,000"]),
        ("leases", "crashes_max", ["3", "integer, 1 – 1,000"]),
        ("retention", "dead_keep_ms", ["2,592,000,000 (30d)", "integer, 0 – 316,224,000,000"]),
        ("storage", "checkpoint_ms", ["1,000 (1s)", "integer, 10 – 10,000"]),
        ("storage", "sync", ['`"auto"`', '`"inline"`, `"thread"`, `"auto"`']),
        ("limits", "disk_free_min_bytes", ["536,870,912 (512 MiB)", "integer, 0 – 1,152,921,504,606,846,976"]),
    ],
)
def test_row_shows_type_default_and_description(section: str, name: str, expected: list[str]) -> None:
    _key, kind, default, description = row(section, name)
    assert [default, kind] == expected
    assert description.startswith(FIELDS[section, name].metadata["comment"])


@pytest.mark.parametrize(("section", "name"), FIELDS)
def test_every_setting_has_a_description_and_a_variable(section: str, name: str) -> None:
    field: attrs.Attribute[Any] = FIELDS[section, name]
    key, kind, _default, description = row(section, name)
    assert key == f"`{name}`"
    assert kind
    assert description.endswith((".", ")"))
    if (section, name) == ("cluster", "peers"):
        return  # An environment variable cannot hold a list of nodes.
    variable = f"TQ_{section}__{name}".upper()
    values = {name: text for name, text in TLS.items() if section == "tls"} | {variable: text_of(field)}
    loaded = config.load(None, values)
    assert loaded.origins[f"{section}.{name}"] == variable


TLS = {
    "TQ_TLS__CA_FILE": "ca",
    "TQ_TLS__CERT_FILE": "cert",
    "TQ_TLS__KEY_FILE": "key",
    "TQ_TLS__CLIENT_CERT_FILE": "cert",
    "TQ_TLS__CLIENT_KEY_FILE": "key",
}
"""TLS settings that must be set together."""


def text_of(field: attrs.Attribute[Any]) -> str:
    return str(field.default) or SAMPLES.get(field.name, "some:1")


SAMPLES = {
    "hosts": "some",
    "origins": "https://some",
    "proxies": "10.0.0.7",
    "path_prefix": "/some",
    "log_url": "https://some",
}


def test_every_section_has_a_description() -> None:
    page = config_reference.generated()
    for section, cls in config.SECTIONS.items():
        assert cls.__doc__
        assert f"## [{section}]\n\n{cls.__doc__.split(chr(10))[0]}" in page


def test_undescribed_validator_is_an_error() -> None:
    @attrs.frozen
    class Section:
        key: str = attrs.field(default="x", validator=attrs.validators.max_len(3))

    with pytest.raises(AssertionError, match=r"key: .* TEXTS"):
        config_reference.kind(attrs.fields(Section).key)


def test_generated_part_lies_between_the_manual_parts() -> None:
    page = (Path(__file__).parents[3] / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8")
    assert page.index("**Precedence.**") < page.index(config_reference.BEGIN)
    assert page.index(config_reference.END) < page.index("## Health and metrics")


def test_example_configuration_is_valid(tmp_path: Path) -> None:
    page = Path(__file__).parents[3] / "docs" / "reference" / "configuration.md"
    (example,) = re.findall(r"^```toml\n(.*?)^```$", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    file = tmp_path / "n1.toml"
    file.write_text(example, encoding="utf-8")
    loaded = config.load(file, {}).config
    assert [peer.id for peer in loaded.cluster.peers] == ["n1", "n2", "n3"]
    assert loaded.cluster.secret_file == str(tmp_path / "secret")
