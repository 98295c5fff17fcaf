"""CI retries only tests of real processes."""

from tests.tools.retry import find_deterministic


def test_deterministic_tests_are_not_retried():
    deterministic = ["tests/simulation/cluster/test_crons.py::test_a", "tests/unit/test_config.py::test_b"]
    assert find_deterministic([*deterministic, "tests/integration/cluster/cli/test_cli.py::test_c"]) == deterministic
