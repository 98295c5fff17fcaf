"""The soak test tells a leak from the normal variation of a measurement."""

import pytest

from tests.tools.soak.growth import find_growth


@pytest.mark.parametrize(
    ("objects", "is_leak"),
    [
        pytest.param(lambda minute: 10 * minute, True, id="leak"),
        pytest.param(lambda minute: 100 * minute + 1_000 * (minute % 5), True, id="leak despite cleanups"),
        pytest.param(lambda minute: 1_000 * min(minute, 30), False, id="cache that fills"),
        pytest.param(lambda minute: 1_000 * (minute % 12), False, id="periodic cleanup"),
        pytest.param(lambda minute: 5_000 if minute == 59 else 100, False, id="burst"),
    ],
)
def test_only_continued_growth_is_reported(objects, is_leak):
    samples = [{("n1", "objects list"): objects(minute)} for minute in range(60)]
    assert bool(find_growth(samples)) is is_leak
