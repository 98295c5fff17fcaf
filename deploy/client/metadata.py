"""Metadata hook that gives ``tq-client`` a subset of tq's dependencies."""

import re
import tomllib
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

CLIENT = ("anyio", "attrs", "cbor2", "cronsim", "tzdata")
WORKER = ("psutil", "rich", "structlog", "trio", "typer")


class OfTq(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        tq = tomllib.loads(Path(self.root, "..", "..", "pyproject.toml").read_text("utf-8"))["project"]
        needs = {re.split("[^a-z0-9-]", line)[0]: line for line in tq["dependencies"]}
        # Only a broker needs the strict decoder of 6.3 (tq/model/cbor.py). Versions before 5.7.1 fail on large values.
        needs["cbor2"] = "cbor2>=5.7.1,<7"
        extras = tq["optional-dependencies"]
        metadata |= {name: tq[name] for name in ("version", "requires-python", "scripts", "entry-points")}
        metadata["dependencies"] = [needs[name] for name in CLIENT]
        metadata["optional-dependencies"] = {
            "worker": [needs[name] for name in WORKER],
            "metrics": [needs["prometheus-client"]],  # for `tq worker --metrics`
            "broker": tq["dependencies"],
            **{name: extras[name] for name in extras if name != "dev"},
        }
