"""The commands that the web UI suggests."""

from typer.main import get_command

from tq.cli.main import new_app
from tq.web.api.tasks import FILTER
from tq.web.ui.actions import CLI_OPTION_NAMES


def test_bulk_preview_names_only_options_that_the_cli_has() -> None:
    options = {name for parameter in get_command(new_app("retry")).commands["retry"].params for name in parameter.opts}
    assert {f"--{CLI_OPTION_NAMES.get(name, name)}" for name in FILTER} <= options
