"""Finds each system's fastest worker setting before the rounds, and reports the settings that were tried."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence

import attrs

from tests.tools.peers import rounds


@attrs.frozen
class Tuning[Setting]:
    """The settings that one system tried. ``unit`` says what numeric settings count.

    A setting is a worker's command-line options, or a number such as its threads.
    """

    tried: Sequence[Setting]
    fastest: Setting
    unit: str


def tune[Setting: (str, int)](
    name: str, settings: Sequence[Setting], measure_rate: Callable[[Setting], float], unit: str = ""
) -> Tuning[Setting]:
    """Measure each setting once."""
    rates = {}
    for setting in settings:
        rates[setting] = measure_rate(setting)
        print(f"tuning {name} with {setting}: {rates[setting]:,.0f}", file=sys.stderr, flush=True)
    return Tuning(settings, max(rates, key=rates.__getitem__), unit)


def format_tunings(tunings: Mapping[str, Tuning]) -> Iterator[str]:
    """Yield a blank line, and a Markdown table of each system's settings."""
    yield ""
    yield from rounds.format_heading(["System", "Settings tried, with the fastest in bold"])
    for name, tuning in tunings.items():
        labels = {setting: str(setting) if tuning.unit else f"`{setting}`" for setting in tuning.tried}
        labels[tuning.fastest] = f"**{labels[tuning.fastest]}**"
        yield rounds.format_row([name, f"{', '.join(labels.values())} {tuning.unit}".rstrip()])
