"""The tests that run the manual's examples. Those that check its prose or its tables apply only to the current one."""

_CLUSTER = "tests/integration/cluster"

EXAMPLE_TESTS = (
    # The README, the tutorial, the guides and the recipes.
    f"{_CLUSTER}/manual/test_readme.py::test_readme_examples_work",
    f"{_CLUSTER}/manual/test_task_guides.py",
    f"{_CLUSTER}/manual/test_guides.py",
    f"{_CLUSTER}/manual/test_durable_execution_page.py",
    f"{_CLUSTER}/manual/test_client_page.py",
    f"{_CLUSTER}/manual/test_heavy_tasks.py",
    f"{_CLUSTER}/manual/test_outbox_starter.py",
    f"{_CLUSTER}/manual/test_postgresql.py",
    f"{_CLUSTER}/manual/test_sizing_page.py",
    f"{_CLUSTER}/tasks/test_encryption.py",
    f"{_CLUSTER}/tasks/test_map.py::test_example_of_the_guide",
    "tests/repo/test_examples.py::test_testing_guide_examples_pass",
    "tests/unit/app/test_enabling_encryption.py",
    "tests/unit/testing/test_limits_guide.py",
    "tests/unit/worker/test_docs.py",
    # Embedded mode.
    f"{_CLUSTER}/embedded/hosts/test_hosts.py::test_tasks_and_schedules_continue_after_sigterm_and_sigkill",
    f"{_CLUSTER}/embedded/test_directory.py::test_backup_commands_of_the_guide_work",
    f"{_CLUSTER}/embedded/test_lifetime.py::test_guides_loop_stops_when_it_is_cancelled",
    f"{_CLUSTER}/embedded/test_problems.py::test_guides_status_route_reports_a_problem",
    f"{_CLUSTER}/embedded/test_scripts.py::test_script_is_quiet_and_leaves_no_process",
    # The integrations.
    f"{_CLUSTER}/frameworks/test_django.py::test_examples_work",
    f"{_CLUSTER}/frameworks/test_django_guide.py",
    f"{_CLUSTER}/web/test_mounted_django_tests.py",
    f"{_CLUSTER}/web/test_mounted_hosts.py",
    "tests/integration/language_models/test_recipes.py",
    "tests/integration/libraries/test_django_tenants.py",
    "tests/unit/contrib/django/test_reminder_recipe.py",
    # The HTTP and gRPC APIs.
    f"{_CLUSTER}/web/test_example_workers.py",
    f"{_CLUSTER}/web/test_grpc.py::test_example_works",
    f"{_CLUSTER}/web/test_http.py::test_examples_work",
    f"{_CLUSTER}/web/test_web_pages.py::test_javascript_example_works_in_the_browser_console",
    # The example projects.
    f"{_CLUSTER}/frameworks/test_shop_example.py::test_order_from_an_outage_is_paid_logged_and_reported",
    f"{_CLUSTER}/web/test_django_shop.py::test_staff_retries_a_dead_task_and_returns_to_the_site",
    "tests/repo/test_examples.py::test_durable_execution_example_passes",
    "tests/repo/test_examples.py::test_multi_tenant_example_passes",
    "tests/repo/test_examples.py::test_rate_limit_example_passes",
    "tests/repo/test_examples.py::test_shop_example_passes",
)
