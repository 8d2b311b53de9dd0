"""Escaped names cannot control a terminal, and a shell reads an escaped command back."""

import os
import random
import subprocess

from swarmcache.values.escapes import escape_controls, shell_line

PIECES = ["a", "7", " ", "'", "\\", "$", "é", "\n", "\t", "\x1b", "\x7f", "\x9b", "\udcff"]


def test_a_shell_reads_back_the_words_of_a_line_without_control_characters():
    rng = random.Random(1)
    words = ["".join(rng.choices(PIECES, k=rng.randrange(6))) for _ in range(300)]

    line = shell_line(["printf", "%s\\0", *words])

    assert line.isprintable()
    printed = subprocess.check_output(["bash", "-c", line])
    assert printed.split(b"\0")[:-1] == list(map(os.fsencode, words))


def test_only_control_characters_are_escaped():
    assert escape_controls("".join(PIECES)).isprintable()
    assert escape_controls("AD\\ann\u3000模型") == "AD\\ann\u3000模型"
