"""Lets attempts and steps reuse Django's cache objects, and with them their connections.

Django keeps these objects in context variables, which end with each attempt. A set of them is therefore lent to one
attempt at a time, so there are never more sets than concurrent attempts and step threads.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import attrs

from tq.util.warn_once import OnceLogger

# Other attributes cannot be reset, because a backend may keep its connection in any of them.
_OPTIONS: Final = ("key_prefix", "version", "key_func", "default_timeout")
# The settings that give the option `CLOSE_CONNECTION` its default, by the backend's package.
_CLOSE_SETTINGS: Final = {
    "django_redis": "DJANGO_REDIS_CLOSE_CONNECTION",
    "django_valkey": "DJANGO_VALKEY_CLOSE_CONNECTION",
}
_CLOSE_FAILURES: Final = OnceLogger()


@attrs.define
class _CacheSet:
    """Cache objects by alias, which are valid only for this ``CACHES`` setting and in this process."""

    settings: object
    pid: int
    caches: dict[str, Any] = attrs.field(factory=dict)
    options: dict[str, dict[str, Any]] = attrs.field(factory=dict)  # The initial values of each object's `_OPTIONS`.

    def add(self, alias: str, cache: Any) -> None:
        self.options[alias] = {name: value for name, value in vars(cache).items() if name in _OPTIONS}
        self.caches[alias] = cache

    def reset(self, alias: str) -> None:
        """Undo an earlier task's changes, such as its tenant's key prefix."""
        vars(self.caches[alias]).update(self.options[alias])


_IDLE: Final[list[_CacheSet]] = []  # A stack, so that few connections stay in use under a light load.


@contextmanager
def borrow_caches() -> Iterator[None]:
    """Install cache objects in the current context, which must end with the block."""
    caches = getattr(sys.modules.get("django.core.cache"), "caches", None)
    if caches is None or not sys.modules["django.conf"].settings.configured:
        yield
        return
    inherited = caches.all(initialized_only=True)  # These belong to the importing thread, or to a test.
    borrowed = _take(caches.settings)
    for alias in caches:
        # The objects are created in advance, because those that a child coroutine created could not be collected.
        try:
            if inherited and caches[alias] in inherited:
                continue
            if alias not in borrowed.caches:
                borrowed.add(alias, _create(caches, alias))
            borrowed.reset(alias)
        except Exception:  # noqa: BLE001, S112  # Django raises the error again in the tasks that use this cache.
            continue
        if not _is_memcached(borrowed.caches[alias]):
            caches[alias] = borrowed.caches[alias]
    try:
        yield
    finally:
        closed = [_close(cache) for cache in caches.all(initialized_only=True) if cache not in inherited]
        if all(closed):  # Otherwise, a cache may still hold this attempt's values.
            _IDLE.append(borrowed)


def _create(caches: Any, alias: str) -> Any:
    """Create a cache object whose ``close`` does not disconnect a pool that other attempts are using."""
    cache, options = caches.create_connection(alias), caches.settings[alias].get("OPTIONS") or {}
    packages = {cls.__module__.partition(".")[0] for cls in type(cache).__mro__}
    settings = sys.modules["django.conf"].settings
    default = any(getattr(settings, name, False) for package, name in _CLOSE_SETTINGS.items() if package in packages)
    if not options.get("CLOSE_CONNECTION", default):
        return cache
    changed = {**caches.settings[alias], "OPTIONS": {**options, "CLOSE_CONNECTION": False}}
    return type(caches)({alias: changed}).create_connection(alias)


def _close(cache: Any) -> bool:
    """Close a cache, as Django does after each request, and return whether that succeeded."""
    try:
        cache.close()
    except Exception as error:  # noqa: BLE001  # The backend's error must not replace the task's outcome.
        name = type(cache).__qualname__
        _CLOSE_FAILURES.warn(name, "tq: cannot close the cache %s, so it is discarded: %r", name, error)
        return False
    return True


def _take(settings: object) -> _CacheSet:
    with suppress(IndexError):
        while True:
            idle = _IDLE.pop()
            if idle.settings is settings and idle.pid == os.getpid():
                return idle
    return _CacheSet(settings, os.getpid())


def _is_memcached(cache: object) -> bool:
    """Return whether this is a Memcached backend, which is not thread-safe and fails once on a stale connection."""
    module = sys.modules.get("django.core.cache.backends.memcached")
    return isinstance(cache, getattr(module, "BaseMemcachedCache", ()))
