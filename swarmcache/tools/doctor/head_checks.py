"""Checks of a head node that runs the tracker and no daemon."""

from __future__ import annotations

from swarmcache.engine.config import Config
from swarmcache.engine.net.direct import tracker_status
from swarmcache.engine.wire.status import Cluster
from swarmcache.errors import AuthenticationFailed, ConfigError, RemoteError
from swarmcache.tools.doctor.cluster_checks import check_rejected, check_secret, connect_error
from swarmcache.tools.doctor.coverage_checks import check_disks, check_site_list
from swarmcache.tools.doctor.encryption_checks import (
    check_connections,
    check_encryption_setting,
    check_tracker_encryption,
)
from swarmcache.tools.doctor.findings import Finding, Found, Note, error_finding, name_list
from swarmcache.tools.doctor.mount_checks import check_hung_nodes


def check_head(config: Config) -> Found:
    address = str(config.cluster.tracker)
    yield Note("this is the head, and it has no daemon: jobs here get the original paths", address)
    cluster = None
    if why := connect_error(config.cluster.tracker):
        remedy = "start it here (swarmcache tracker, or its unit), or correct tracker.listen"
        yield Finding(f"the tracker is unreachable: {why}", address, remedy)
    else:
        try:
            cluster = tracker_status(config)
        except ConfigError:
            pass  # ``check_secret`` or ``check_encryption_setting`` says why
        except AuthenticationFailed as error:
            remedy = "restart it, so that it reads the secret and cluster.label again"
            yield Finding(f"the tracker refuses these settings: {error.problem}", address, remedy)
        except RemoteError as error:
            yield error_finding(error, address, "check the tracker's log")
        else:
            yield from _check_cluster(config, cluster)
    yield from check_secret(config, None, cluster)
    yield from check_encryption_setting(config)


def _check_cluster(config: Config, cluster: Cluster) -> Found:
    """Check the status that the tracker has reported, also against this machine's settings."""
    if nodes := [each["node"] for each in cluster["nodes"]]:
        yield Note(f"nodes that are connected to the tracker: {len(nodes)}", name_list(nodes))
    else:
        yield Note("no node is connected to the tracker yet", str(config.cluster.tracker))
    yield from check_rejected(cluster)
    yield from check_connections(None, cluster)
    yield from check_tracker_encryption(config, cluster)
    yield from check_hung_nodes(cluster)
    yield from check_disks(cluster)
    yield from check_site_list(cluster)
    for server in cluster["file_servers"]:
        if server["slots_max"] != (configured := config.slots_max(server["name"])):
            yield Finding(
                f"the tracker runs with slots_max = {server['slots_max']} for"
                f" {name_list([server['name']])}, the settings have {configured}",
                str(config.file or "the environment"),
                "restart the tracker",
            )
