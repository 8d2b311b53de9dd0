"""The order of swarmcache's versions."""


def version_order(text: str) -> tuple[list[int], str]:
    """A sort key under which 0.9.0 precedes 0.10.0. It accepts any text that a node reports."""
    numbers = [int(part) for part in text.split(".") if part.isdecimal()]
    return numbers, text
