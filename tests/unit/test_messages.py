"""The complete wording of configuration errors. Other tests check only their values and setting names."""

from pathlib import Path

from syrupy.assertion import SnapshotAssertion

from tests.unit.config_cases import INVALID_CLUSTERS, INVALID_FILES, load_errors

MORE_FILES = [
    "[node]\nlisten = 'nowhere'",
    "[node]\nlisten = '0.0.0.0:7379'",
    "[node]\npeer_listen = '0.0.0.0:7380'",
    "[tls]\nca_file = 'ca.pem'",
    "[cluster]\njoin = true",
    "[http]\norigins = 'dash.example'",
    "[http]\npath_prefix = 'tq/'",
    "[http]\nlog_url = 'logs.example'",
]


def test_configuration_errors(tmp_path: Path, snapshot: SnapshotAssertion) -> None:
    files = [text for text, _terms in INVALID_FILES + INVALID_CLUSTERS] + MORE_FILES
    errors = [error for text in files for error in load_errors(tmp_path, text)]
    errors += load_errors(tmp_path, TQ_LOG__LEVEL="warn", TQ_LOGS__LEVEL="info", TQ_node__id="x")
    assert "\n".join(errors) == snapshot
