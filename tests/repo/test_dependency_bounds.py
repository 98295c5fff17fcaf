"""tq can be installed alongside well-known applications without changing their dependencies.

Each list has the versions, from the application's lock file or as pip chose them in December 2026, of the packages that
tq needs directly or indirectly. With ``TQ_RESOLVE=1``, pip resolves tq and tq-client against each list, which takes
minutes and needs the network.
"""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[2]
INSTALLED = {
    "Dispatch dd2837e8": """
        annotated-doc==0.0.7 annotated-types==0.8.0 anyio==4.14.2 attrs==26.1.0 bcrypt==5.1.0 click==8.5.1
        h11==0.16.0 idna==3.22 jinja2==3.1.6 markdown-it-py==4.4.0 markupsafe==3.0.4 mdurl==0.1.2
        pydantic==2.11.4 pydantic-core==2.33.2 pygments==2.21.0 pyyaml==6.0.5 rich==15.0.0 shellingham==1.5.4
        sniffio==1.3.1 sortedcontainers==2.4.0 starlette==0.46.2 typer==0.29.5 typing-extensions==4.13.2
        typing-inspection==0.4.2 tzdata==2026.6 uvicorn==0.58.0
    """,
    "Label Studio 1.23.2": """
        annotated-doc==0.0.7 annotated-types==0.8.0 anyio==4.16.0 attrs==26.1.0 click==8.5.1 h11==0.16.0
        idna==3.22 jinja2==3.1.6 markdown-it-py==4.4.0 markupsafe==3.0.4 mdurl==0.1.2 pydantic==2.14.4
        pydantic-core==2.50.5 pygments==2.21.0 pyyaml==6.0.5 rich==15.0.0 shellingham==1.5.4 sniffio==1.3.1
        typer==0.29.5 typing-extensions==4.16.0 typing-inspection==0.4.5 tzdata==2026.6
    """,
    "Mayan EDMS 4.12.2": """
        annotated-types==0.8.0 anyio==4.16.0 attrs==26.1.0 click==8.5.1 h11==0.16.0 idna==3.22 pydantic==2.14.4
        pydantic-core==2.50.5 pyyaml==6.0.3 sniffio==1.3.1 typing-extensions==4.16.0 typing-inspection==0.4.5
        tzdata==2026.6
    """,
    "paperless-ngx 3.0.5": """
        annotated-doc==0.0.4 annotated-types==0.7.0 anyio==4.12.1 attrs==25.4.0 cbor2>=5.2 click==8.4.2
        h11==0.16.0 idna==3.15 jinja2==3.1.6 markdown-it-py==4.0.0 markupsafe==3.0.3 mdurl==0.1.2
        pydantic==2.12.5 pydantic-core==2.41.5 pygments==2.20.0 pyyaml==6.0.3 rich==14.3.1 shellingham==1.5.4
        sniffio==1.3.1 typer==0.26.8 typing-extensions==4.15.0 typing-inspection==0.4.2 tzdata==2025.3
    """,  # The lock file has cbor2 5.9.0, but autobahn accepts any version from 5.2 on.
    "Polar c6c3645e": """
        annotated-doc==0.0.5 annotated-types==0.8.0 anyio==4.14.2 attrs==26.1.0 click==8.4.2 h11==0.16.0
        idna==3.18 jinja2==3.1.6 markdown-it-py==4.2.0 markupsafe==3.0.3 mdurl==0.1.2 outcome==1.3.0.post0
        psutil==6.1.1 pydantic==2.13.4 pydantic-core==2.46.4 pygments==2.20.0 pyyaml==6.0.3 rich==15.0.0
        shellingham==1.5.4 sniffio==1.3.1 sortedcontainers==2.4.0 starlette==1.6.0 structlog==26.1.0
        trio==0.34.0 typer==0.27.1 typing-extensions==4.16.0 typing-inspection==0.4.3 tzdata==2026.3
        uvicorn==0.52.1
    """,
    "pretix 2026.8.0": """
        attrs==26.1.0 cbor2==6.3.0 click==8.5.1 idna==3.22 typing-extensions==4.16.0 tzdata==2026.6
    """,
    "Saleor 3.24.0a0": """
        annotated-types==0.7.0 anyio==4.10.0 bcrypt==4.3.0 click==8.2.1 h11==0.16.0 idna==3.18 jinja2==3.1.6
        markdown-it-py==4.0.0 markupsafe==3.0.2 mdurl==0.1.2 psutil==7.0.0 pydantic==2.13.4
        pydantic-core==2.46.4 pygments==2.20.0 pyyaml==6.0.3 rich==14.1.0 sniffio==1.3.1 sortedcontainers==2.4.0
        typing-extensions==4.15.0 typing-inspection==0.4.2 tzdata==2025.2 uvicorn==0.32.1
    """,
    "Superset 6.1.0": """
        annotated-types==0.8.0 attrs==26.1.0 bcrypt==5.1.0 cattrs==26.2.1 click==8.5.1 h11==0.16.0 idna==3.22
        jinja2==3.1.6 markupsafe==3.0.4 outcome==1.3.0.post0 pydantic==2.14.4 pydantic-core==2.50.5
        pyyaml==6.0.5 sniffio==1.3.1 sortedcontainers==2.4.0 trio==0.35.0 typing-extensions==4.16.0
        typing-inspection==0.4.5 tzdata==2026.6
    """,
    "Wagtail 8.1.1": """
        annotated-types==0.8.0 idna==3.22 pydantic==2.14.4 pydantic-core==2.50.5 typing-extensions==4.16.0
        typing-inspection==0.4.5
    """,
    "Weblate 2026.10.1": """
        anyio==4.16.0 attrs==26.1.0 cbor2==6.3.0 click==8.5.1 h11==0.16.0 idna==3.20 pygments==2.21.0
        pyyaml==6.0.5 typing-extensions==4.16.0 tzdata==2026.6
    """,
}
REQUIREMENTS = [
    Requirement(line) for line in tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
]


@pytest.mark.parametrize("application", INSTALLED)
def test_bounds_allow_the_installed_versions(application: str) -> None:
    installed = dict(item.split("==") for item in INSTALLED[application].split() if "==" in item)
    actual = [
        str(need)
        for need in REQUIREMENTS
        if need.name in installed and not need.specifier.contains(Version(installed[need.name]))
    ]
    assert actual == []


def test_constraints_pin_every_dependency_within_its_bounds() -> None:
    lines = (ROOT / "deploy" / "constraints.txt").read_text("utf-8").splitlines()
    pinned = dict(line.split()[0].split("==") for line in lines if not line.startswith("#"))
    assert [need for need in REQUIREMENTS if pinned.get(need.name, "0") not in need.specifier] == []


@pytest.mark.skipif("TQ_RESOLVE" not in os.environ, reason="TQ_RESOLVE=1 asks the package index")
@pytest.mark.parametrize("project", [".", "./deploy/client[worker]"])
@pytest.mark.parametrize("application", INSTALLED)
def test_pip_resolves_tq_with_the_application(application: str, project: str, tmp_path: Path) -> None:
    (tmp_path / "there.txt").write_text("\n".join(INSTALLED[application].split()))
    command = [sys.executable, "-m", "pip", "install", "--dry-run", "--ignore-installed", "--quiet", project]
    done = subprocess.run(
        [*command, "--constraint", tmp_path / "there.txt"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
