"""A plan for the state machines of `run`."""

from swarmcache.run.logic import protocol as messages

TIMEOUT_S = 10.0
OPTIONS = messages.Options([messages.Input(messages.InputKind.DATA, b"/d", "D")], None, False, None)
PLAN = messages.Plan("name", "job", b"", OPTIONS, False, [], None, 1)
