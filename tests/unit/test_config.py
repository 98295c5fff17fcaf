"""Configuration loading: precedence, origins, validation, and the examples in docs/reference/configuration.md."""

import os
import re
from pathlib import Path

import attrs
import pytest

from tests.unit.config_cases import INVALID_CLUSTERS, INVALID_FILES, cluster, entry, load, load_errors
from tq import config as c
from tq.config.validators import Between
from tq.errors import ConfigError

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "configuration.md").read_text()
KEYS = {
    f"{section}.{field.name}": field
    for section, cls in c.SECTIONS.items()
    for field in attrs.fields(attrs.resolve_types(cls))
}


def assert_mention(errors: list[str], *expected: tuple[str, ...]) -> None:
    """Check that there is one error for each tuple in ``expected``, and that it contains the tuple's terms."""
    for error, terms in zip(errors, expected, strict=True):
        assert [term for term in terms if term not in error] == [], error


# ---- Precedence --------------------------------------------------------------------------------------


def test_defaults_are_valid() -> None:
    loaded = c.load(None, {})
    assert loaded.config == c.Config()
    assert set(loaded.origins) == set(KEYS)
    assert set(loaded.origins.values()) == {"default"}


def test_flags_override_environment_which_overrides_file(tmp_path: Path) -> None:
    text = '[node]\nid = "file"\nlisten = "127.0.0.1:1"\n[log]\nlevel = "error"\n'
    flags = {"node.listen": "127.0.0.1:3", "log.format": None}
    loaded = load(tmp_path, text, flags, TQ_NODE__LISTEN="127.0.0.1:2", TQ_LOG__LEVEL="debug")
    assert (loaded.config.node.id, loaded.config.node.listen) == ("file", "127.0.0.1:3")
    assert (loaded.config.log.level, loaded.config.log.format) == ("debug", "text")
    origins = loaded.origins
    assert (origins["node.id"], origins["node.listen"], origins["log.level"], origins["log.format"]) == (
        "file",
        "flag",
        "TQ_LOG__LEVEL",
        "default",
    )


def test_only_environment_values_convert_from_strings(tmp_path: Path) -> None:
    assert load(tmp_path, TQ_LEASES__CRASHES_MAX="7").config.leases.crashes_max == 7
    assert_mention(load_errors(tmp_path, '[leases]\ncrashes_max = "7"'), ('leases.crashes_max = "7"', "integer"))


def test_unrelated_variables_are_ignored(tmp_path: Path) -> None:
    loaded = load(tmp_path, TQ_BROKERS="somewhere", PATH="/bin", NODE__ID="x", MYTQ_NODE__ID="x")
    assert loaded.config.node.id == "n1"


def test_values_are_plain_types(tmp_path: Path) -> None:
    node = load(tmp_path, TQ_NODE__ID="from-outside").config.node
    assert type(node.id) is str
    assert c.as_tree(c.Config())["leases"]["lease_ms"] == 30_000
    assert [f"{section}.{name}" for section, values in c.as_tree(c.Config()).items() for name in values] == list(KEYS)


# ---- The data directory ------------------------------------------------------------------------------


def test_data_dir_from_file_is_relative_to_the_file(tmp_path: Path) -> None:
    assert load(tmp_path, '[node]\ndata_dir = "d"').config.node.data_dir == str(tmp_path / "d")
    assert load(tmp_path).config.node.data_dir == str(tmp_path / "tq-data")
    assert load(tmp_path, '[node]\ndata_dir = "/srv/tq"').config.node.data_dir == "/srv/tq"


@pytest.mark.parametrize("typed", ["~/tq", "$HOME/tq", "${HOME}/tq"])
def test_home_directory_is_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: str) -> None:
    """A shell does not expand the tilde in ``--data-dir=~/tq`` or in a configuration file."""
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "n1.toml"
    file.write_text(f'[node]\ndata_dir = "{typed}"\n')
    assert c.load(file, {}).config.node.data_dir == "/home/ann/tq"
    assert c.load(None, {"TQ_NODE__DATA_DIR": typed}).config.node.data_dir == "/home/ann/tq"
    with pytest.raises(ConfigError, match="/home/ann/tq does not exist"):
        c.load(Path(typed), {})
    (tmp_path / typed).mkdir(parents=True)  # An earlier version created the literal directory.
    assert c.load(file, {}).config.node.data_dir == str(tmp_path / typed)
    assert c.load(None, {"TQ_NODE__DATA_DIR": typed}).config.node.data_dir == typed


def test_data_dir_from_flag_or_environment_stays_relative(tmp_path: Path) -> None:
    assert load(tmp_path, flags={"node.data_dir": "d"}).config.node.data_dir == "d"
    assert load(tmp_path, TQ_NODE__DATA_DIR="d").config.node.data_dir == "d"
    assert c.load(None, {}).config.node.data_dir == "tq-data"


# ---- Validation --------------------------------------------------------------------------------------


def test_all_errors_are_reported_together(tmp_path: Path) -> None:
    text = """
[nod]
id = "x"
[node]
lisen = "127.0.0.1:1"
metrics_listen = 9091
[leases]
lease_ms = 5
crashes_max = 0
"""
    errors = load_errors(tmp_path, text, TQ_LOG__LEVEL="warn", TQ_STORAGE__SYNK="auto", TQ_LOGS__LEVEL="info")
    assert_mention(
        errors,
        ("[nod]", "node?"),
        ("TQ_LOGS__LEVEL", "log?"),
        ("node.lisen", "listen?"),
        ("node.metrics_listen = 9091", "string"),
        ("leases.lease_ms = 5", "200", "86,400,000"),
        ("leases.crashes_max = 0", "1,000"),
        ("storage.synk", "sync?", "TQ_STORAGE__SYNK"),
        ('log.level = "warn"', "debug, info, warning, error", "TQ_LOG__LEVEL"),
    )


@pytest.mark.parametrize(("text", "terms"), INVALID_FILES)
def test_invalid_setting_is_rejected(tmp_path: Path, text: str, terms: tuple[str, ...]) -> None:
    assert_mention(load_errors(tmp_path, text), terms)


@pytest.mark.parametrize(
    "value",
    [
        "7379",
        "127.0.0.1",
        "127.0.0.1:",
        ":7379",
        "127.0.0.1:x",
        "127.0.0.1:0",
        "127.0.0.1:65536",
        "::1:7379",
        "127.0.0.1:\u00b2",
        "127.0.0.1:-1",
        "",
        "[]:1",
        "127.0.0.1:" + "9" * 5_000,
    ],
)
def test_invalid_address_is_rejected(tmp_path: Path, value: str) -> None:
    (error,) = load_errors(tmp_path, f'[node]\nlisten = "{value}"')
    assert error.startswith("node.listen = ")
    assert "host:port" in error


@pytest.mark.parametrize(
    ("value", "host", "port"),
    [
        ("127.0.0.1:1", "127.0.0.1", 1),
        ("[::1]:7379", "::1", 7379),
        ("localhost:65535", "localhost", 65535),
        ("tq-0.tq:7379", "tq-0.tq", 7379),
    ],
)
def test_valid_address_is_parsed(tmp_path: Path, value: str, host: str, port: int) -> None:
    listen = load(tmp_path, f'[node]\nlisten = "{value}"').config.node.listen
    assert c.parse_address("node.listen", listen) == (host, port)


@pytest.mark.parametrize("text", ["\u00b2", "7.0", "0x10", "", " 7", "1_000", "9" * 5_000])
def test_invalid_integer_variable_is_rejected(tmp_path: Path, text: str) -> None:
    (error,) = load_errors(tmp_path, TQ_LEASES__CRASHES_MAX=text)
    assert error.startswith("leases.crashes_max = ")
    assert "integer" in error
    assert "TQ_LEASES__CRASHES_MAX" in error
    assert len(error) < 200


def test_lower_case_variable_is_rejected(tmp_path: Path) -> None:
    assert_mention(load_errors(tmp_path, TQ_node__id="x"), ("TQ_node__id", "TQ_NODE__ID"))


def test_unreadable_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing.toml .*tq config init"):
        c.load(tmp_path / "missing.toml", {})
    with pytest.raises(ConfigError, match="cannot read the configuration file"):
        c.load(tmp_path, {})
    (tmp_path / "latin.toml").write_bytes(b'[node]\nid = "\xe9"')
    with pytest.raises(ConfigError, match="cannot read the configuration file"):
        c.load(tmp_path / "latin.toml", {})
    with pytest.raises(ConfigError, match=r"cannot read .*\(at line 1, column 6\)"):
        load(tmp_path, "id = ]")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_encodings_are_accepted(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "n1.toml").write_bytes('[node]\r\nid = "grün"  \r\n[log]\r\nlevel = "INFO"\r\n'.encode(encoding))
    actual = c.load(tmp_path / "n1.toml", {}).config
    assert (actual.node.id, actual.log.level) == ("grün", "info")


def test_inline_table_may_span_lines(tmp_path: Path) -> None:
    """This is TOML 1.1, which the standard library's parser rejects up to Python 3.14."""
    assert load(tmp_path, 'node = {\n  id = "n7",  # a comment\n}\n').config.node.id == "n7"


def test_confusable_character_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"line 2.* no-break space"):
        load(tmp_path, "\nid\xa0=\xa05")
    with pytest.raises(ConfigError, match="typographic quote"):
        load(tmp_path, "id = “n1”")


@pytest.mark.parametrize("host", ["no such host", "a..b", "", "x" * 64])
def test_invalid_host_is_rejected(tmp_path: Path, host: str) -> None:
    with pytest.raises(ConfigError, match="host:port"):
        load(tmp_path, f'[node]\nlisten = "{host}:7379"')


@pytest.mark.parametrize(
    ("key", "value", "term"),
    [
        ("origins", "https://dash.example/", "without a path"),
        ("origins", "null", "not a valid origin"),
        ("proxies", "10.0.0.1/8", "has host bits set"),
        ("proxies", "proxy.example", "10.0.0.0/8"),
    ],
)
def test_invalid_origin_or_proxy_is_rejected(tmp_path: Path, key: str, value: str, term: str) -> None:
    with pytest.raises(ConfigError, match=term):
        load(tmp_path, f'[http]\n{key} = "{value}"')


def test_valid_hosts_origins_and_proxies_are_accepted(tmp_path: Path) -> None:
    text = """[http]
    hosts = "Tasks.example, tq_web, 10.0.0.7, ::1, xn--mnchen-3ya.example"
    origins = "https://dash.example, http://localhost:3000, http://[::1]:3000, https://dash.example:80"
    proxies = "10.0.0.7, 10.1.0.0/16, fd00::/8"
    """
    assert load(tmp_path, text).config.http.host_names[0] == "tasks.example"


def test_non_utf8_variable_is_accepted_only_as_a_path(tmp_path: Path) -> None:
    typed = os.fsdecode(b"caf\xe9")
    assert_mention(load_errors(tmp_path, TQ_NODE__ID=typed), ("TQ_NODE__ID", "UTF-8"))
    assert load(tmp_path, TQ_NODE__DATA_DIR=typed).config.node.data_dir == typed, "a path need not be UTF-8"


def test_carriage_returns_are_line_ends(tmp_path: Path) -> None:
    (tmp_path / "n1.toml").write_bytes(b'[node]\rid = "n7"\r')
    assert c.load(tmp_path / "n1.toml", {}).config.node.id == "n7"


@pytest.mark.parametrize("data", [b'[node]\nid = "gr\xfcn"', '[node]\nid = "n1"'.encode("utf-16-le"), b"[node]\n\0"])
def test_invalid_encoding_error_suggests_utf8(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "n1.toml").write_bytes(data)
    with pytest.raises(ConfigError, match=r"line [12].* as UTF-8"):
        c.load(tmp_path / "n1.toml", {})


@pytest.mark.parametrize("key", [key for key, field in KEYS.items() if field.type is int])
def test_integer_limits_are_inclusive(tmp_path: Path, key: str) -> None:
    section, _, name = key.partition(".")
    field = KEYS[key]
    bounds = field.validator
    assert isinstance(bounds, Between)
    assert bounds.low <= field.default <= bounds.high
    for value in (bounds.low - 1, bounds.high + 1):
        assert any(
            f"{key} = {value}: must be between" in line
            for line in load_errors(tmp_path, f"[{section}]\n{name} = {value}")
        )
    for value in (bounds.low, bounds.high):
        bounds(None, field, value)


# ---- Clusters and TLS --------------------------------------------------------------------------------


def test_cluster_section_is_loaded(tmp_path: Path) -> None:
    config = load(tmp_path, cluster(entry(1), entry(2), entry(3))).config
    assert [peer.id for peer in config.cluster.peers] == ["n1", "n2", "n3"]
    assert config.cluster.secret_file == str(tmp_path / "secret")
    assert config.client_address == "127.0.0.1:7371"
    assert c.Config().client_address == "127.0.0.1:7379"


@pytest.mark.parametrize(("text", "terms"), INVALID_CLUSTERS)
def test_invalid_cluster_is_rejected(tmp_path: Path, text: str, terms: tuple[str, ...]) -> None:
    assert_mention(load_errors(tmp_path, text), terms)


TLS = "\n[tls]\nca_file = 'ca.pem'\ncert_file = 'n1.pem'\nkey_file = '/keys/n1.key'\n"


def test_remote_peers_require_tls(tmp_path: Path) -> None:
    text = cluster(entry(1), entry(2, peer="10.0.0.2:7380"), entry(3), node="peer_listen = '0.0.0.0:7380'")
    assert_mention(load_errors(tmp_path, text), ('node.peer_listen = "0.0.0.0:7380"', "TLS"))
    text = cluster(entry(1), entry(2, peer="10.0.0.2:7380"), entry(3))
    assert_mention(load_errors(tmp_path, text), ('cluster.peers: peer = "10.0.0.2:7380"', "TLS"))
    config = load(tmp_path, text + TLS).config
    assert config.tls.is_enabled
    assert (config.tls.ca_file, config.tls.key_file) == (str(tmp_path / "ca.pem"), "/keys/n1.key")


def test_client_address_is_derived(tmp_path: Path) -> None:
    text = cluster(entry(1), entry(2, client="10.0.0.2:7379"), entry(3, client="tq-3.tq:7379")) + TLS
    assert load(tmp_path, text).config.client_address == "127.0.0.1:7371"
    run_with_client_dependencies = load(tmp_path, "[node]\nlisten = '0.0.0.0:7379'" + TLS).config
    assert (run_with_client_dependencies.client_address, run_with_client_dependencies.connectable_address) == (
        "0.0.0.0:7379",
        None,
    )
    named = load(tmp_path, "[node]\nlisten = '0.0.0.0:7379'\nadvertise = 'tq.example:7379'" + TLS).config
    assert named.client_address == named.connectable_address == "tq.example:7379"
    assert_mention(load_errors(tmp_path, "[node]\nadvertise = 'tq'"), ('node.advertise = "tq"', "host:port"))


def test_tls_files_must_be_set_together(tmp_path: Path) -> None:
    assert_mention(load_errors(tmp_path, "[tls]\nca_file = 'ca.pem'\nkey_file = 'k'"), ("tls.ca_file", "tls.cert_file"))
    assert_mention(
        load_errors(tmp_path, "[tls]\nclient_cert_file = 'c'"), ("tls.client_cert_file", "tls.client_key_file")
    )


@pytest.mark.parametrize(
    "text", ["[node]\nlisten = '0.0.0.0:7379'", "[tls]\nclients = true", "[tls]\nclients = 'both'"]
)
def test_client_tls_requires_a_certificate(tmp_path: Path, text: str) -> None:
    assert_mention(load_errors(tmp_path, text), ("tls.cert_file", "`tq certs issue`"))


def test_choice_accepts_a_boolean(tmp_path: Path) -> None:
    assert load(tmp_path, TLS + "clients = true").config.tls.clients == "true"
    assert load(tmp_path, TLS + "clients = 'both'").config.tls.clients == "both"
    assert_mention(load_errors(tmp_path, "[log]\nlevel = true"), ("log.level = true", "debug, info, warning, error"))


@pytest.mark.parametrize(
    "peers", ["7", "['n1']", "[{id = 'n1'}]", "[{id = 1, peer = 'x', client = 'y'}]", f"[{entry(1, peer='nowhere')}]"]
)
def test_malformed_peer_list_is_rejected(tmp_path: Path, peers: str) -> None:
    (line,) = load_errors(tmp_path, f"[cluster]\npeers = {peers}")
    assert line.startswith("cluster.peer")


# ---- Documentation, warnings and paths ---------------------------------------------------------------


def test_documented_examples_are_valid(tmp_path: Path) -> None:
    examples = re.findall(r"^```toml\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert examples
    for example in examples:
        load(tmp_path, example)


def test_variable_with_one_underscore_causes_a_warning() -> None:
    """It is only a warning, because brokers of earlier versions started with such a variable."""
    environ = {
        "TQ_NODE_LISTEN": "x",
        "TQ_LEASES_LEASE_MS": "1",
        "TQ_BROKERS": "x",
        "TQ_NODE__ID": "n1",
        "NODE_LISTEN": "x",
    }
    assert_mention(
        list(c.describe_ignored_variables(environ)),
        ("TQ_NODE_LISTEN", "TQ_NODE__LISTEN"),
        ("TQ_LEASES_LEASE_MS", "TQ_LEASES__LEASE_MS"),
    )


def test_symlinks_in_paths_are_not_resolved(tmp_path: Path) -> None:
    """Kubernetes mounts ``node.pem -> ..data/node.pem`` and ``..data -> ..2026``.

    On an update, it repoints the second link and removes the old directory.
    """
    (tmp_path / "..2026").mkdir()
    (tmp_path / "..data").symlink_to("..2026")
    for name in ("n1.toml", "node.pem", "node.key"):
        (tmp_path / "..2026" / name).write_text('[tls]\nclient_cert_file = "node.pem"\nclient_key_file = "node.key"\n')
        (tmp_path / name).symlink_to(f"..data/{name}")
    assert c.load(tmp_path / "n1.toml", {}).config.tls.client_cert_file == str(tmp_path / "node.pem")


@pytest.mark.parametrize(
    ("name", "typed", "expected"),
    [
        ("finished_keep_ms", "7d", 604_800_000),
        ("finished_keep_ms", "1h 30min", 5_400_000),
        ("finished_keep_bytes", "10GB", 10_000_000_000),
        ("finished_keep_bytes", "1.5 GiB", 3 << 29),
    ],
)
def test_durations_and_sizes_accept_units(tmp_path, name, typed, expected):
    (tmp_path / "n1.toml").write_text(f'[retention]\n{name} = "{typed}"')
    for loaded in (c.load(tmp_path / "n1.toml", {}), c.load(None, {f"TQ_RETENTION__{name.upper()}": typed})):
        assert getattr(loaded.config.retention, name) == expected
