"""Prints the diagram of a download's phases: ``python -m tests.support.download_diagram``."""

from itertools import pairwise

from swarmcache.engine.logic.node.phases import AT_ANY_TIME, TRANSITIONS

LABEL_COLUMNS = 46


def diagram():
    """The phases from top to bottom, in the table's order. Other steps point to the right."""
    lines = []
    for phase, below in pairwise(TRANSITIONS):
        steps = {step: to for step, to in TRANSITIONS[phase].items() if step not in AT_ANY_TIME}
        lines.append(phase.name)
        lines += [_sideways(step, to) for step, to in steps.items() if to is not below]
        lines += [f"  |   {step.value}\n  v" for step, to in steps.items() if to is below]

    lines += ["", "at any time before the end:"]
    lines += [_sideways(step, to) for step, to in AT_ANY_TIME.items()]
    return "\n".join(lines)


def _sideways(step, to):
    label = f"{step.value} ".ljust(LABEL_COLUMNS, "-")
    return f"  +-- {label}> {to.name}"


if __name__ == "__main__":
    print(diagram())
