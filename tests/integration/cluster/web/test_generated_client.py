"""OpenAPI Generator's TypeScript client compiles in strict mode, and works against a broker."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.integration.cluster.http import API, start_web_server
from tests.integration.cluster.processes import Broker, Sandbox
from tests.support.programs import program

TOOLS = Path(sys.prefix, "typescript")
"""Where ``make test-release`` installs the generator and the compiler."""


def test_typescript_client_works(shared_sandbox: Sandbox, shared_broker: Broker, tmp_path: Path) -> None:
    generator = [program("java"), "-jar", str(TOOLS / "openapi_generator_cli/openapi-generator.jar")]
    compiler = program(str(TOOLS / "node_modules/.bin/tsc"))
    url = f"http://{start_web_server(shared_sandbox, shared_broker).address}{API}"
    shutil.copy(Path(__file__).with_name("generated_client.ts"), tmp_path)
    for command in (
        [*generator, "generate", "-g", "typescript-fetch", "-i", f"{url}/openapi.json", "-o", "client"],
        [compiler, "--strict", "--target", "es2022", "--module", "commonjs", "generated_client.ts"],
        [program("node"), "generated_client.js", url],
    ):
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
