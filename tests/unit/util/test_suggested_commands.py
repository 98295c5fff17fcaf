import shlex

import pytest
import typer.main

from tq.cli.main import new_app
from tq.util.shell_quote import command
from tq.util.suggested_commands import address_command, address_commands

QUEUE = "embedded:/srv/queue"


@pytest.mark.parametrize(
    ("suggestion", "expected"),
    [
        ("tq doctor", "tq doctor @"),
        ("tq status -v ID", "tq status -v ID @"),
        ("tq queues resume 'a `b` -- c'", "tq queues resume 'a `b` -- c' @"),
        (command("tq queues resume {}", "it's"), """tq queues resume 'it'"'"'s' @"""),
        (command("tq queues resume {}", "'\u200b"), r"tq queues resume $'\'\u200b' @"),
        ("tq queues resume -- -mail", "tq queues resume @ -- -mail"),
        ("tq list -o json | jq .", "tq list -o json @ | jq ."),
        ("tq compact --config FILE", "tq compact @"),
        ("tq restore DATA_DIR --config FILE --salvage", "tq restore /srv/queue --salvage @"),
        ("tq keys create", "tq keys create @"),
        ("tq keys new admin.key", None),
        ("tq broker --config FILE", None),
        ("tq dev", None),
        ("tq queues pause --help", None),
        ("tq --version", None),
        ("tq list --brokers=other:7379", None),
        ("tq.current()", None),
        ("python -m tq list", None),
    ],
)
def test_command_receives_the_address_once(suggestion, expected):
    expected = (expected or suggestion).replace("@", f"--brokers {QUEUE}")
    assert address_command(suggestion, QUEUE) == expected
    text = address_commands(f"It's `{suggestion}`, or `{suggestion}`.", QUEUE)
    assert text == address_commands(text, QUEUE) == f"It's `{expected}`, or `{expected}`."


@pytest.mark.parametrize("brokers", [None, "127.0.0.1:7379", "embedded:7379", ["a:1", "b:1"]])
def test_other_addresses_change_nothing(brokers):
    assert address_commands("Run `tq doctor`.", brokers) == "Run `tq doctor`."
    assert address_command("tq doctor", brokers) == "tq doctor"


@pytest.mark.parametrize("address", ["embedded:/my queue", "embedded:/it's", "embedded:/`id`$HOME", r"embedded:/\1"])
def test_address_is_one_shell_word(address):
    text = address_commands("`tq doctor`", address)
    assert shlex.split(text[1:-1]) == ["tq", "doctor", "--brokers", address]
    assert address_commands(text, address) == text


@pytest.mark.timeout(30)
def test_unclosed_command_is_left_alone():
    text = "`tq status " + "word " * 50_000
    assert address_commands(text, QUEUE) == text


def list_commands(parent, words=()):
    for name, child in parent.commands.items():
        yield from list_commands(child, (*words, name)) if hasattr(child, "commands") else [((*words, name), child)]


@pytest.mark.slow
def test_exactly_the_commands_with_the_option_receive_it():
    for words, child in list_commands(typer.main.get_group(new_app())):
        has_option = any("--brokers" in parameter.opts for parameter in child.params)
        assert (QUEUE in address_command(" ".join(["tq", *words]), QUEUE)) == has_option, words
