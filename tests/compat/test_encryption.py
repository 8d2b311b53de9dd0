"""The current code encrypts as each release does."""

import pytest

from tests.compat import encryption, wire
from tests.compat.frozen import differences, load


@pytest.fixture
def old(release_since_0_4):
    return load(release_since_0_4, "encryption")


def test_handshakes_have_the_same_bytes_for_each_pair_of_settings(old):
    assert differences(old["handshakes"], wire.plain(encryption.handshakes())) == []


def test_records_have_the_same_bytes(old):
    assert differences(old["records"], wire.plain(encryption.records())) == []


def test_a_datagram_and_its_plain_copy_have_the_same_bytes(old):
    assert differences(old["datagram"], encryption.datagram()) == []
