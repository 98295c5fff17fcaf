"""The app that a real worker imports. ``RealStage`` sets the environment variables."""

import os
from pathlib import Path

from tests.simulation.combination.circumstances import compose
from tests.simulation.combination.program import Program
from tests.simulation.combination.triggers import Triggers

setup = compose(os.environ["COMBINATION_CIRCUMSTANCES"].split())
app = Program(setup, setup.releases[0], Path(os.environ["COMBINATION_DIRECTORY"]), Triggers()).app
