"""The version of this package, as installed."""

from importlib.metadata import PackageNotFoundError, version

try:
    VERSION = version("tq")
except PackageNotFoundError:
    VERSION = version("tq-client")  # deploy/client/pyproject.toml
