import os
import threading
import time

import pytest

from swarmcache.engine.daemon.credentials import (
    Credentials,
    acting_as,
    is_acting_as,
    side_by_side_as,
)


@pytest.mark.as_root
def test_each_thread_of_a_loop_acts_as_the_client_and_can_return_to_the_daemon():
    client = Credentials(31_700, 31_701, (31_702,))
    daemon = Credentials(0, os.getegid(), tuple(os.getgroups()))
    threads = set()

    def has_right_credentials(_):
        threads.add(threading.get_ident())
        time.sleep(0.01)
        with acting_as(None):
            returns_to_daemon = is_acting_as(daemon)
        return returns_to_daemon and is_acting_as(client)

    assert all(side_by_side_as(client, has_right_credentials, range(100)))
    assert len(threads) > 1
    assert is_acting_as(daemon)
