"""The usage line of a command."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand


class PlainUsage(TyperCommand):
    """A command whose usage line has each argument's ``metavar``, in brackets if it is optional.

    Some versions of typer add braces, and dots that the ``metavar`` has already.
    """

    # The type of the context is click's or typer's private one, depending on its version.
    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        pieces = ["[OPTIONS]"]
        for parameter in self.params:
            if parameter.param_type_name == "argument":
                name = str(parameter.metavar)
                pieces.append(name if parameter.required else f"[{name}]")
        return pieces
