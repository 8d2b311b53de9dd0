"""Finds which statements of the guards a test reaches, in any process and as any user.

Each statement first touches a file that is named after its line.
"""

import ast
import os

from tests.mutation.guards import definition


class Reach(ast.NodeTransformer):
    """The marks for some functions of a module, and the ``source`` that touches them."""

    def __init__(self, source, functions, directory):
        self._directory = directory
        self._marks = {}
        directory.chmod(0o755)

        tree = ast.parse(source)
        for function in functions:
            self.generic_visit(definition(tree, function))
        self.source = ast.unparse(tree)

    def visit(self, node):
        self.generic_visit(node)
        if not isinstance(node, ast.stmt):
            return node

        mark = self._marks[node.lineno] = self._directory / str(node.lineno)
        mark.touch()
        mark.chmod(0o666)
        os.utime(mark, (0, 0))
        # Not through ``os``, whose functions some tests replace.
        return [*ast.parse(f"__import__('posix').utime({str(mark)!r})").body, node]

    def take(self):
        """The first lines of the statements that have run since the last call."""
        lines = {line for line, mark in self._marks.items() if mark.stat().st_mtime}
        for line in lines:
            os.utime(self._marks[line], (0, 0))
        return lines

    def statement_at(self, line):
        """The first line of the statement that a line belongs to."""
        return max(first for first in self._marks if first <= line)
