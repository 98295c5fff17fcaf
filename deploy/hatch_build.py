"""Build hook that records the source commit in a wheel or source archive, for ``tq/revision.py`` to read."""

import os
import runpy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Revision(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._folder = TemporaryDirectory()
        finder = Path(__file__).parents[1] / "tq" / "revision.py"
        if version == "editable" or not finder.exists():  # a Dockerfile may install the dependencies before tq
            return
        revision = os.environ.get("TQ_REVISION") or runpy.run_path(str(finder))["revision"]()
        if revision:
            file = Path(self._folder.name, "revision.txt")
            file.write_text(f"{revision}\n")
            build_data["force_include"][str(file)] = "tq/revision.txt"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._folder.cleanup()
