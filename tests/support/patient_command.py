"""The ``swarmcache`` command, with so much time for its observers that their reports are exact.

The product gives an observer two seconds to start, and as long for its result. On a busy machine
it then rightly reports less. So a test that expects certain counts or paths runs ``PATIENT``.
"""

import shlex
import sys

PATIENT_WORDS = [sys.executable, __file__]
PATIENT = shlex.join(PATIENT_WORDS)

_WAIT_MAX_S = 60
_IN_AGENT = (
    "from swarmcache.run.agent import children; from swarmcache.run.observer import main;"
    f" children._RESULT_MAX_S = {_WAIT_MAX_S};"
    f" main._GUESSING_MAX_S = main._FINISHING_MAX_S = {_WAIT_MAX_S / 4}; "
)


def main():
    from swarmcache.cli import run
    from swarmcache.run import processes
    from swarmcache.run.logic import observers

    *wrapper, code = processes.agent_command()
    processes.agent_command = lambda: [*wrapper, _IN_AGENT + code]
    observers.START_MAX_S = _WAIT_MAX_S
    run()


if __name__ == "__main__":
    del sys.path[0]  # the names of its neighbours would hide libraries
    main()
