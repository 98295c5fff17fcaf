"""Settings with which a broker starts, and which cannot do what they say. They are told, not refused: what started
yesterday starts after an upgrade, too."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator

from tq import limits
from tq.config import (
    WILDCARD_HOSTS,
    Config,
    describe_invalid_host,
    describe_invalid_origin,
    parse_address,
    split_commas,
)


def config_warnings(config: Config) -> Iterator[str]:
    """Each with what to write instead."""
    node, cluster, leases = config.node, config.cluster, config.leases
    dialed = {"node.advertise": node.advertise}
    for entry in cluster.peers:
        dialed |= {
            f"cluster.peers: client of {entry.id}": entry.client,
            f"cluster.peers: peer of {entry.id}": entry.peer,
        }
    for field, address in dialed.items():
        if address and parse_address(field, address)[0] in WILDCARD_HOSTS:
            yield (
                f'{field} = "{address}" is a wildcard address that other machines cannot connect to. Use the '
                "machine's host name or IP address"
            )
    if node.advertise and cluster.peers:
        yield "node.advertise has no effect in a cluster, because clients receive the addresses in cluster.peers"
    if leases.lease_ms > leases.session_ms:
        yield (
            f"leases.lease_ms = {leases.lease_ms} is longer than leases.session_ms = {leases.session_ms}, but a "
            "worker loses all its leases when its session expires. Raise leases.session_ms too"
        )
    if config.requires_api_keys and not config.auth.admin_key_file and not os.path.exists(node.data_dir):
        yield (
            "this node requires API keys, but auth.admin_key_file is not set, so you cannot create the first key. "
            "Run `tq keys new admin.key`, and set auth.admin_key_file to that file"
        )
    for name in split_commas(config.http.hosts):
        if fault := describe_invalid_host(name):
            yield f"http.hosts: {fault}"
    for origin in split_commas(config.http.origins):
        if fault := describe_invalid_origin(origin):
            yield f"http.origins: {fault}"
    folder = node.data_dir
    while folder and not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    size, least = shutil.disk_usage(folder or ".").total, config.limits.disk_free_min_bytes
    if least >= size:
        yield (
            f"limits.disk_free_min_bytes = {least} exceeds the size of the disk that holds node.data_dir "
            f"({size / limits.MIB:,.0f} MiB), so every submission would be rejected. Lower the setting"
        )
