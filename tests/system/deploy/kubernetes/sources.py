"""The parts of the documentation and of the image that the Kubernetes tests run."""

import json
import re
from pathlib import Path

ROOT = Path(__file__).parents[4]


def documented(heading: str) -> list[tuple[str, str]]:
    """Return the code blocks in a section of docs/operations/kubernetes.md, as ``(language, text)``."""
    section = (
        (ROOT / "docs" / "operations" / "kubernetes.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    )
    return re.findall(r"^```(\w+)\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def image_default(instruction: str) -> list[str]:
    """Return the image's ``ENTRYPOINT`` or ``CMD``."""
    (words,) = re.findall(rf"^{instruction} (.*)$", (ROOT / "deploy" / "Dockerfile").read_text(), re.MULTILINE)
    return list(json.loads(words))
