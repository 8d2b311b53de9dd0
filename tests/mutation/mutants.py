"""Makes the mutants of a function, with mutmut's operators and a few that drop a check."""

import ast
import difflib
import textwrap
from collections import Counter
from dataclasses import dataclass

import libcst as cst
from libcst import matchers
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

from tests.mutation.guards import definition

# Most of mutmut's other mutants change a message, or pass None and crash at once.
MUTMUT_KINDS = {
    "assignment.augmented",
    "if_expression",
    "keyword",
    "name",
    "number",
    "operator",
    "operator.unary",
}
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}
NOT_MUTATED = cst.Annotation | cst.Assert | cst.FormattedString | cst.Raise


@dataclass(frozen=True)
class Mutant:
    """The ``source`` of a module with one ``change``, whose text names it within its function."""

    line: int
    change: str
    source: str


def drop_operand(node):
    for operand in (node.left, node.right):
        yield operand.with_changes(lpar=node.lpar or operand.lpar, rpar=node.rpar or operand.rpar)


def drop_branch(node):
    yield node.with_changes(test=cst.Name("False"))


def drop_call(node):
    if isinstance(node.value, cst.Call | cst.Await):
        yield cst.Pass()


def drop_update(_node):
    yield cst.Pass()


def drop_later_items(node):
    if not node.asynchronous:
        items = cst.Module([]).code_for_node(node.iter)
        yield node.with_changes(iter=cst.parse_expression(f"list({items})[:1]"))


def call_opposite(node):
    if matchers.matches(node.func, matchers.Name()) and node.func.value in OPPOSITES:
        yield node.with_changes(func=cst.Name(OPPOSITES[node.func.value]))


OPERATORS = [
    *((nodes, operator) for nodes, kind, operator in mutation_operators if kind in MUTMUT_KINDS),
    (cst.BooleanOperation, drop_operand),
    (cst.If, drop_branch),
    (cst.Expr, drop_call),
    (cst.AugAssign, drop_update),
    (cst.For | cst.CompFor, drop_later_items),
    (cst.Call, call_opposite),
]


def mutants_of(source, function):
    """Yield the mutants of one function of a module."""
    place = definition(ast.parse(source), function)
    lines = source.splitlines(keepends=True)
    start, end = place.lineno - 1, place.end_lineno
    original = textwrap.dedent("".join(lines[start:end]))

    seen = Counter()
    for line, mutated in _variants(original):
        change = _change(original, mutated)
        seen[change] += 1
        if seen[change] > 1:
            change += f" #{seen[change]}"

        indented = textwrap.indent(mutated, " " * place.col_offset)
        yield Mutant(start + line, change, "".join([*lines[:start], indented, *lines[end:]]))


def _variants(text):
    """Yield each mutated text of a function, after the number of the changed line."""
    parsed = MetadataWrapper(cst.parse_module(text))
    positions = parsed.resolve(PositionProvider)
    for node in _nodes_below(parsed.module.body[0].body):
        operators = [operator for nodes, operator in OPERATORS if isinstance(node, nodes)]
        for operator in operators:
            for mutated in operator(node):
                yield positions[node].start.line, parsed.module.deep_replace(node, mutated).code


def _nodes_below(node):
    for child in node.children:
        if not isinstance(child, NOT_MUTATED):
            yield child
            yield from _nodes_below(child)


def _change(original, mutated):
    """The new code on one line, or what was dropped. Unlike a line number, it outlasts edits."""
    changed = list(difflib.unified_diff(original.splitlines(), mutated.splitlines(), n=0))[2:]

    def code_marked(sign):
        return " ".join(line[1:].partition("  #")[0].strip() for line in changed if line[0] == sign)

    is_dropped = code_marked("+") in ("", "pass", "if False:", "elif False:")
    return f"drop {code_marked('-')}" if is_dropped else code_marked("+")
