"""Build hook that rejects source archives, which would lack the code and the metadata in the repository's root."""

from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class WheelOnly(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        raise SystemExit(
            "cannot build a source archive of tq-client: it needs files from the root of the repository. "
            "Build a wheel instead, for example with `pip wheel --no-deps ./deploy/client`."
        )
