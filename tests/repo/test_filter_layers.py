"""Every task filter exists in every layer. See "Adding a task filter" in ``docs/internals/extending.md``."""

import inspect
import re
from typing import Any

import attrs
import pytest

from tests.repo.files import ROOT
from tests.simulation.statemachine.model_formats import FILTERS
from tq.cli.base import CliEnv
from tq.cli.options.filters import FilterOptions
from tq.client.filters import Filters, decode_filters, encode_filters
from tq.errors import InvalidRequest
from tq.statemachine.commands import FORMAT_BY_FILTER_LENGTH
from tq.statemachine.views.filters import Filter, Matcher
from tq.system import RealClock
from tq.web.api.tasks import FILTER
from tq.web.ui.actions import CLI_OPTION_NAMES

TIMES = ("created_since", "created_until", "ended_since", "ended_until", "older_than")
EXAMPLES: dict[str, Any] = {"state": ["dead"], "unique_key": "held", **dict.fromkeys(TIMES, 60)}
"""A value for each filter that does not accept ``EXAMPLE_TEXT``."""
EXAMPLE_TEXT = "abcd"
CLI_EXAMPLES = EXAMPLES | dict.fromkeys(("since", "until", "ended_since", "older_than"), "1h")
CLI_EQUIVALENTS = {"older_than": "ended_until"}


def read(path: str) -> str:
    return (ROOT / path).read_text("utf-8")


def list_cli_options() -> dict[str, str]:
    """Return the CLI option that sets each of the client's filters."""
    options = {}
    for option in attrs.fields_dict(FilterOptions):
        arguments = FilterOptions(**{option: CLI_EXAMPLES.get(option, EXAMPLE_TEXT)}).to_client_arguments(CliEnv())
        assert arguments, f"FilterOptions.to_client_arguments ignores {option}"
        options |= dict.fromkeys(arguments, option.replace("_", "-"))
    return options


def list_grpc_fields() -> list[str]:
    return re.findall(r"(\w+) = \d+;", read("tq/web/tq.proto").split("message Filter {")[1].split("}")[0])


def list_documented_fields() -> list[str]:
    table = read("docs/internals/protocol.md").split("| Field | Type | Matches |")[1].split("\n\n")[0]
    return [name for cell in re.findall(r"^\| (.+?) \|", table, re.MULTILINE) for name in cell.split(", ")]


def list_filters() -> set[str]:
    """Return the filters of all layers, under the client's names."""
    broker_fields = {"state" if name == "states" else name: 0 for name in attrs.fields_dict(Filter)}
    return {*Filters.__annotations__, *decode_filters(broker_fields), *list_cli_options(), *FILTER, *list_grpc_fields()}


def parse(parser: Any, fields: Any) -> Filter:
    """Return the parsed filter, or an empty one if the broker rejects it."""
    try:
        return parser(fields)
    except InvalidRequest:
        return Filter()


def find_missing_layers(name: str) -> list[str]:
    example = {name: EXAMPLES.get(name, EXAMPLE_TEXT)}
    encoded = encode_filters(RealClock(), example) if name in Filters.__annotations__ else {}
    (wire_name,) = wire = encoded or example
    parsed = parse(Filter.from_map, wire)
    is_parsed, command = wire_name in parsed.to_map(), parsed.to_command()
    attribute = "states" if wire_name == "state" else wire_name
    option = list_cli_options().get(CLI_EQUIVALENTS.get(name, name))
    form_fields = re.findall(r"""(?:name="|\(')(\w+)""", read("tq/web/templates/tasks.html"))
    layers = {
        "tq/statemachine/views/filters.py: Filter.from_map": is_parsed,
        "tq/statemachine/views/filters.py: Matcher": re.search(rf"filter\.{attribute}\b", inspect.getsource(Matcher)),
        "tq/statemachine/views/filters.py: to_command and from_command": (
            is_parsed and parse(Filter.from_command, command) == parsed
        ),
        "tq/statemachine/commands/bulk_jobs.py: FORMAT_BY_FILTER_LENGTH": (
            command != Filter().to_command() and len(command) in FORMAT_BY_FILTER_LENGTH
        ),
        "tests/simulation/statemachine/model_formats.py: FILTERS": (
            command != Filter().to_command() and len(command) in FILTERS
        ),
        "tq/client/filters.py: Filters": name in Filters.__annotations__ and f" {name}: " in Filters.__doc__,
        "tq/client/filters.py: encode_filters": encoded,
        "tq/cli/options/filters.py: FilterOptions": option,
        "tq/web/api/tasks.py: FILTER": name in FILTER,
        "tq/web/tq.proto: Filter": name in list_grpc_fields(),
        # The form has a single menu of periods instead of the time filters.
        "tq/web/templates/tasks.html: the form": name in form_fields or name in TIMES,
        "tq/web/ui/actions.py: CLI_OPTION_NAMES": CLI_OPTION_NAMES.get(name, name)
        == (option or name.replace("_", "-")),
        "docs/internals/protocol.md: the table of filters": wire_name in list_documented_fields(),
    }
    return [layer for layer, is_present in layers.items() if not is_present]


@pytest.mark.parametrize("name", sorted(list_filters()))
def test_filter_is_in_every_layer(name: str) -> None:
    missing = find_missing_layers(name)
    assert not missing, "\n".join([f"the filter {name} is missing from:", *missing])


def test_unknown_filter_is_missing_from_every_file_of_the_recipe() -> None:
    recipe = read("docs/internals/extending.md").split("\n## Adding a task filter\n")[1].split("\n## ")[0]
    files = set(re.findall(r"^\| `(.+?)` \|", recipe, re.MULTILINE))
    assert {layer.partition(":")[0] for layer in find_missing_layers("made_up")} == files
