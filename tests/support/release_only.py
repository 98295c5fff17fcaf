"""Selects the tests that ``make release`` runs instead of CI, which has 50 minutes. They get the ``release`` marker."""

import pytest

from tests.integration.upgrade.released import PREVIOUS, Release

PATHS = (
    # The benchmarks and demonstrations.
    "tests/integration/cluster/tools/test_bench.py",
    "tests/integration/cluster/tools/test_cluster_commands.py",
    "tests/integration/cluster/tools/test_demo.py",
    "tests/integration/cluster/tools/test_zones.py",
    # Deployments. CI still checks the files in deploy/, and runs the torture test in network namespaces.
    "tests/integration/cluster/manual/test_deploy_roles.py",
    "tests/integration/cluster/web/test_http_proxies.py",
    "tests/system/deploy/kubernetes/test_processes.py",
    "tests/system/deploy/test_bootstrap.py",
    "tests/system/deploy/test_kubernetes_restore.py",
    "tests/system/hosts/",
    "tests/system/deploy/test_prometheus.py::test_dashboard_query_returns_samples",
    # Clients and workers in other languages, which need their own toolchains.
    "tests/integration/cluster/web/test_example_workers.py",
    "tests/integration/cluster/web/test_generated_client.py",
    # Tests of the checkers themselves, and fuzzing whose inputs change with tq's source.
    "tests/integration/cluster/web/test_http_schema.py",
    "tests/simulation/cluster/test_broker_random.py::test_mutation_is_detected",
    "tests/system/powerloss/test_powerloss.py::test_checks_fail_when_syncs_are_removed",
    # Libraries that CI does not install.
    "tests/integration/libraries/",
    # Long tests whose subject another test in CI covers.
    "tests/integration/cluster/frameworks/test_django_guide.py",
    "tests/integration/cluster/manual/test_multi_tenant_deploy.py",
    "tests/integration/cluster/telemetry/test_sentry.py",
    "tests/integration/cluster/tools/test_torture.py::test_nothing_is_lost_under_kills_and_pauses",
    "tests/integration/cluster/web/test_sessions.py::test_session_outlasts_a_node",
    "tests/integration/cluster/web/test_sessions.py::test_session_and_forms_work_behind_an_https_proxy",
    "tests/integration/cluster/workers/test_crashing_backlog.py",
    "tests/integration/language_models/test_large_document.py",
    "tests/simulation/cluster/test_verify.py::test_more_nodes",
    "tests/system/powerloss/test_small_disk.py",
    # An upgrade from an older release that has no parameter for it.
    "tests/integration/upgrade/test_outbox.py",
)


def is_release_only(item: pytest.Item) -> bool:
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    runs_older_release = any(isinstance(value, Release) and value != PREVIOUS for value in parameters)
    return runs_older_release or item.nodeid.startswith(PATHS) or item.get_closest_marker("release") is not None
