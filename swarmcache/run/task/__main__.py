"""The program behind ``swarmcache-task``, which runs it by its path with ``python -IS``.

It is short, because each task compiles it.
"""

import gc
import sys
from importlib.machinery import SourceFileLoader

if __name__ == "__main__":
    gc.disable()  # this process soon executes another program
    package_parent = __file__.rsplit("/", 4)[0]
    sys.path.append(package_parent)  # -S leaves out site-packages

    # Execute the archive's reader by its path. An import would also read the packages above it.
    file = f"{package_parent}/swarmcache/run/code_archive.py"
    reader: dict = {"__name__": "code_archive", "__file__": file}  # type: ignore[type-arg]
    code = SourceFileLoader("code_archive", file).get_code("code_archive")
    exec(code or "", reader)  # noqa: S102
    is_copy_tool = sys.argv[1] == "copy"
    reader["use"](reader["CLIENT" if is_copy_tool else "TASK"])
    if is_copy_tool:  # it needs the client and its libraries, and Ctrl-C ends it without a word
        import signal
        import site

        site.main()
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, signal.SIG_DFL)

    from swarmcache.run.task.enter import main

    sys.exit(main(sys.argv[1:]))
