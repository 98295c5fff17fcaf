import os
import sys

from tests.tools.bench import ROOT
from tests.tools.bench.scenarios import SCENARIOS
from tq.bench.run import main

if __name__ == "__main__":
    os.environ["PYTHONPATH"] = str(ROOT)
    sys.exit(main(sys.argv[1:], SCENARIOS, "python -m tests.tools.bench"))
