from contextlib import closing

import pytest

from tests.simulation.combination.case import Checker
from tests.simulation.combination.stages import Stages


@pytest.fixture(scope="module")
def checker(tmp_path_factory):
    with closing(Stages(tmp_path_factory.mktemp("combination"))) as stages:
        yield Checker(stages)
