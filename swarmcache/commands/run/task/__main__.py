"""The program behind ``swarmcache-task``, which runs it by its path with ``python -IS``."""

import sys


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


if __name__ == "__main__":
    package_parent = __file__.rsplit("/", 5)[0]
    sys.path.append(package_parent)  # -S leaves out site-packages
    sys.exit(main(sys.argv[1:]))
