"""Keeps the prompt of a venv. No I/O.

Without ``--prompt``, the activation scripts of uv and virtualenv take the last component of the
environment's path for it. That would be the name of the layer.
"""

from __future__ import annotations

import re

# By script: the expression that gives that name, and its replacement.
_EXPRESSIONS = {
    b"bin/activate": (b'basename "$VIRTUAL_ENV"', b"basename '/%s'"),
    b"bin/activate.fish": (b'basename "$VIRTUAL_ENV"', b"basename '/%s'"),
    b"bin/activate.csh": (b'"$VIRTUAL_ENV:t:q"', b"'%s'"),
    b"bin/activate.nu": (b"($virtual_env | path basename)", b"'%s'"),
    b"bin/activate.ps1": (b"$( Split-Path $env:VIRTUAL_ENV -Leaf )", b"'%s'"),
    b"bin/activate.xsh": (b"basename($VIRTUAL_ENV)", b"'%s'"),
    b"bin/activate_this.py": (b"os.path.basename(base)", b"'%s'"),
}
SCRIPTS = _EXPRESSIONS.keys()


def with_prompt(script: bytes, content: bytes, name: bytes) -> bytes:
    """Put ``name`` into one of ``SCRIPTS``, without the characters that a shell could interpret."""
    expression, replacement = _EXPRESSIONS[script]
    harmless = re.sub(r"[^\w .+@-]", "_", name.decode(errors="replace"))
    return content.replace(expression, replacement % harmless.encode())
