"""Fixtures shared by the command-line tests."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

BROKER_UID = 7379


@pytest.fixture(autouse=True)
def restored_environment() -> Iterator[None]:
    """Undo the variables that a command, such as ``tq dev``, sets for its child processes."""
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys():
        del os.environ[name]


@pytest.fixture
def broker_owned_dir() -> Iterator[Path]:
    """Yield an empty directory owned by a non-root broker user, and check that this user owns all new files."""
    if os.geteuid() != 0:
        pytest.skip("only root may give a folder to another user")
    with tempfile.TemporaryDirectory() as top:
        os.chmod(top, 0o711)
        folder = Path(top, "data")
        folder.mkdir(0o700)
        os.chown(folder, BROKER_UID, BROKER_UID)
        yield folder
        owners = {(path.stat().st_uid, path.stat().st_gid) for path in folder.rglob("*")}
        assert owners == {(BROKER_UID, BROKER_UID)}, "the broker could not read what root has written"
        assert os.geteuid() == 0
