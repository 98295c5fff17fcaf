"""The broker configuration. ``load`` returns it as frozen, validated records.

Start with ``sections.py``, which defines the settings. ``loading.py`` merges their sources.
"""

from tq.config.addresses import (
    WILDCARD_HOSTS,
    describe_invalid_host,
    describe_invalid_origin,
    is_loopback,
    is_strictly_local,
    parse_address,
    split_commas,
)
from tq.config.loading import PATH_SETTINGS, LoadedConfig, describe_ignored_variables, expand_home, load
from tq.config.private_files import describe_exposure, read_private_file, read_secret
from tq.config.sections import (
    CLUSTER_SIZES,
    SECTIONS,
    AuthSection,
    ClusterSection,
    Config,
    HttpSection,
    LeasesSection,
    LimitsSection,
    NodeSection,
    PeerEntry,
    RetentionSection,
    StorageSection,
    TlsSection,
    as_tree,
    describe_setting,
)
from tq.config.validators import HTTP_AUTO
