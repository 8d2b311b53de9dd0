"""Expands ``~`` and environment variables in a path, as a shell does.

The forms are ``~``, ``~user``, ``$NAME``, ``${NAME}``, ``${NAME:-default}`` and CacheManager's
``$(NAME)``. ``$$`` is one dollar sign, and so is a ``$`` that no name follows. Values are not
expanded again.

A cache hit imports this module if the socket's path has a variable, so it does without ``re``.
"""

from __future__ import annotations

import os
import pwd

from swarmcache.values.locations import home_dir

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Mapping

_NAME_CHARACTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_"
_CLOSING = {"{": "}", "(": ")"}


def expand_path(text: str, environ: Mapping[str, str], uid: int) -> str:
    """Return the expanded path. Raises ValueError with a text that can follow "expected".

    An empty variable counts as unset, so that "$TMPDIR/cache" never becomes "/cache".
    """
    first = text.partition("/")[0]
    home = _home(first[1:], environ, uid) if first.startswith("~") else None
    done, rest = ([home], text[len(first) :]) if home else ([], text)
    while rest:
        literal, dollar, rest = rest.partition("$")
        done.append(literal)
        if dollar:
            value, rest = _substitute(rest, environ, uid)
            done.append(value)
    return "".join(done)


def _substitute(text: str, environ: Mapping[str, str], uid: int) -> tuple[str, str]:
    """Given the text after a dollar sign, return the value of its variable and the rest."""
    if text[:1] in _CLOSING:
        inside, closed, rest = text[1:].partition(_CLOSING[text[0]])
        name, _, default = inside.partition(":-")
        if not (closed and name.isascii() and name.isidentifier()) or "$" in default:
            raise ValueError("variables in the form $NAME, ${NAME} or ${NAME:-/default}")
    else:
        rest = text.lstrip(_NAME_CHARACTERS)
        name, default = text[: len(text) - len(rest)], ""
        if not name.isidentifier():
            return "$", text.removeprefix("$")
    value = environ.get(name) or _known_value(name, uid) or default
    if not value:
        raise ValueError(f"the environment variable {name} to be set")
    return value, rest


def _known_value(name: str, uid: int) -> str | None:
    """The value of a login shell's variable that systemd, cron and schedulers often leave out."""
    match name:
        case "USER" | "LOGNAME":
            return user_name(uid)
        case "UID":
            return str(uid)
        case "HOME":
            return home_dir({}, uid)
        case "HOSTNAME":
            return os.uname().nodename
    return None


def user_name(uid: int) -> str:
    """The user's name in the passwd database, or else the uid, as in some containers."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _home(user: str, environ: Mapping[str, str], uid: int) -> str | None:
    try:
        return pwd.getpwnam(user).pw_dir if user else home_dir(environ, uid)
    except (KeyError, ValueError):  # no such user, or a NUL in the name
        return None
