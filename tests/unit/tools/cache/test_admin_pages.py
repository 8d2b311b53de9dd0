"""The pages in which a node answers an admin."""

import pytest

from swarmcache.engine.wire import control
from swarmcache.tools.cache.admin_handler import fitting
from swarmcache.values.usage import Use


@pytest.mark.parametrize("path_bytes", [1, control.PATH_MAX_BYTES])
def test_each_page_is_a_valid_message_and_none_is_lost(path_bytes):
    users = [control.ReplicaUser("ann", Use.IDLE)]
    files = [control.HeldReplica(bytes(32), b"/" * path_bytes, n, 0.0, users) for n in range(3000)]

    messages = [control.encode(control.ReplicasSurveyed(page)) for page in fitting(files)]

    assert max(map(len, messages)) <= control.MESSAGE_MAX_BYTES
    assert [file for each in messages for file in control.decode_to_admin(each).replicas] == files
