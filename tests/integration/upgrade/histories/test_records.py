"""The step histories and pickles that a release printed give the current code the same values."""

import json
import lzma
import os
import subprocess
import sys

from tests.integration.upgrade import released
from tests.integration.upgrade.histories.programs import clock_readers, error_readers
from tests.integration.upgrade.histories.site import PROGRAMS, archived
from tests.support import set_values
from tq.testing import assert_replays

CHANGED_IN_DURABLE_TASKS = {
    ("message from an object", "repr of error"),
    ("nested message from an object", "error.args"),
    ("nested message from an object", "repr of error"),
    ("nested message from an object", "repr of error.args[0]"),
}
"""Since 0.8.0, these show the stored message in every run. Restoring the original's would change the keys of steps."""
READ_CLASSES = """
import json, pickle, sys
import class_paths
from tq.serialization.class_paths import find_class

recorded = json.load(sys.stdin)
for path in recorded["paths"]:
    module, name = path.split(":")
    cls = pickle.loads(f"c{module}\\n{name}\\n.".encode())
    assert find_class(path) is cls, path
    assert cls.__name__ == {"Heard": "MessageBatch"}.get(name, name), path
with class_paths.memory_broker() as broker:
    broker.run(class_paths.app)
    current = class_paths.build_values()
    for name, data in recorded["pickles"].items():
        assert type(pickle.loads(bytes.fromhex(data))) is type(current[name]), name
"""


def read(archive):
    return json.loads(lzma.decompress(archive.read_bytes()))


def find_interpreter_changes(name, case):
    """Return the readings of the original error that differ from those on the Python that recorded the case."""
    original = error_readers.observe_case(name, error_readers.CASES[name][0])
    return {key: original.get(key) for key in case["as_original"] if original.get(key) != case["kept"][key]}


@archived("clock_readings")
def test_clock_readings(archive):
    for history in read(archive).values():
        assert_replays(clock_readers.app, history)


@archived("error_readings")
def test_stored_errors_keep_their_readings(archive):
    changed = []
    for kind, cases in read(archive).items():
        assert "error.errno" in cases["errno"]["kept"]
        for name, case in cases.items():
            if case["kept"]:
                error_readers.runs.clear()
                assert_replays(error_readers.app, case["history"])
                (replayed,) = error_readers.runs
                changes = find_interpreter_changes(name, case)
                if "e62c233f" not in archive.name:  # Later releases store an error's details, which keep its text.
                    changes.pop("str of error", None)
                expected = case["kept"] | {key: text for key, text in changes.items() if text is not None}
                changed += [(kind, name, key) for key, text in expected.items() if replayed.get(key) != text]
    assert changed == []


@archived("error_readings")
def test_new_errors_keep_what_the_release_kept(archive):
    lost = set()
    for name, old in read(archive)["durable"].items():
        new = error_readers.compare(error_readers.app.tasks["durable"], name)
        lost |= {(name, key) for field in ("kept", "as_original") for key in old[field] if key not in new[field]}
        lost -= {(name, key) for key, text in find_interpreter_changes(name, old).items() if text is None}
    assert lost <= CHANGED_IN_DURABLE_TASKS


@archived("sets")
def test_steps_with_sets_keep_their_results_and_ids(archive):
    """The release stored the first of two equal calls, and crashed in the second."""
    recorded = read(archive)
    # With another seed, only these keys are the same. The others below depend on an address, even with the same seed.
    # Python 3.12 has changed the hash of a path, so that task pauses.
    for seed, names in (("1", recorded.keys() - {"mixed", "time", "address", "Path"}), ("random", set_values.STABLE)):
        environ = os.environ | {"PYTHONPATH": str(released.ROOT), "PYTHONHASHSEED": seed}
        argv = [sys.executable, "-P", set_values.__file__, "1", "2"]
        resumed = json.loads(subprocess.check_output(argv, input=json.dumps(recorded), env=environ, text=True))
        assert {name: resumed[name]["ids"] for name in names} == {name: recorded[name]["ids"][1:] for name in names}


@archived("class_paths")
def test_stored_class_paths_and_pickles_load(archive):
    recorded = read(archive)
    if released.THIRD.commit in archive.name:  # These name private classes, which no later release has.
        del recorded["pickles"]["call"], recorded["pickles"]["promise call"]
    process = subprocess.run(
        [sys.executable, "-Pc", READ_CLASSES],
        input=json.dumps(recorded),
        env=os.environ | {"PYTHONPATH": str(PROGRAMS)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
