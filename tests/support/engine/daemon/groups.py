"""A group of three files, for the tests of a node's state machine."""

from swarmcache.chunks import FileVersion, full_mask, mask_to_bytes
from swarmcache.engine.logic.groups import Group

FILES = [FileVersion(b"/nfs/%d" % number, 300_000, 7) for number in range(3)]
GROUP = Group.of(FILES)
ALL = mask_to_bytes(full_mask(len(FILES)))
