"""The program behind ``swarmcache-task``, which runs it by its path with ``python -IS``."""

import sys
from importlib.machinery import SourceFileLoader
from types import ModuleType


def main(arguments: list[str]) -> int:
    """Become srun, a task of srun or the job's command. Returns the exit code of a failure."""
    from swarmcache.commands.run.task import enter

    match arguments:
        case ["srun", real_srun, *srun_arguments]:
            from swarmcache.commands.run.task.srun import run_srun

            return run_srun(real_srun, srun_arguments)
        case ["task", swarm, callers_program, *command]:
            return enter.run_task(swarm, callers_program, command)
        case ["command", swarm, *command]:
            return enter.run_command(swarm, command)
    raise AssertionError(arguments)


def use_code_archive(file: str) -> None:
    """Execute the archive's reader by its path. An import would also read the packages above it."""
    code = SourceFileLoader("code_archive", file).get_code("code_archive")
    assert code is not None, "a source file has code"
    reader = ModuleType("code_archive")
    reader.__file__ = file
    exec(code, vars(reader))  # noqa: S102

    reader.use(reader.TASK)


if __name__ == "__main__":
    package_parent = __file__.rsplit("/", 5)[0]
    sys.path.append(package_parent)  # -S leaves out site-packages
    use_code_archive(f"{package_parent}/swarmcache/base/code_archive.py")
    sys.exit(main(sys.argv[1:]))
