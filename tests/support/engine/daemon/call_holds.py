"""A stand-in for a client's connection, for the tests of what a call holds."""

from swarmcache.engine.layout.user_tree import User

FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in (1, 2, 3))
CALL = 7


class Connection:
    def __init__(self, uid=1000):
        self.user = User(uid, str(uid))
        self.job = None
        self.is_open = True
        self.on_closed = {}

    def close(self):
        self.is_open = False
        for callback in self.on_closed.values():
            callback()
