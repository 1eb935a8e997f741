"""Reads in the source of a function what it does with an answer.

The analysis follows local variables, and never leaves the function. It is frozen: it exists for the
programs that rely on it, and any use that it does not know gets a refusal as a false value.
docs/design/frameworks.md#approvals has the reasons.
"""

import ast
import linecache
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from types import CodeType
from typing import Final

from mq9.client.inspection.answer_use import AnswerUse
from mq9.protocol.consent import CONSENT_FIELDS, consent_in

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_PARSERS: Final = (
    "int",
    "float",
    "loads",
    "fromisoformat",
    "model_validate",
    "model_validate_json",
)
_LOG_CALLS: Final = ("print", "debug", "info", "warning", "error", "exception", "critical", "log")
_OUTPUT_CALLS: Final = ("progress", "emit")
_FILES_MAX: Final = 16  # parsed files in memory; few files of a program ask questions


class CallSite:
    """The instruction at `offset` of a function that gets its answers from calls with the name
    `asks`.
    """

    def __init__(self, code: CodeType, offset: int, asks: str) -> None:
        _, line, _, column = next(islice(code.co_positions(), offset // 2, None))
        self._parents, by_end = _syntax_of("".join(linecache.getlines(code.co_filename)))
        self._node = by_end.get((line, column))
        self._asks = asks
        function = self._function_of(self._node)
        self._scope = list(ast.walk(function)) if function is not None else []

    def answer_use(self, boolean_keys: frozenset[str] = frozenset()) -> AnswerUse:
        """Return how the function uses the answer of the call that asks.

        A value that the function stores under one of `boolean_keys` is a condition.
        """
        if (
            self._node is None
            or _called_name(self._node) != self._asks
            or not (uses := self._uses(self._node))
        ):
            return AnswerUse()
        if self._are_tests(uses, boolean_keys) and not self._is_logged_after(self._node, uses):
            return AnswerUse(is_condition=True)
        if self._are_tests(
            [each for each in uses if not self._is_shown(each, _OUTPUT_CALLS)], boolean_keys
        ):
            return AnswerUse(is_shown=True)
        return self._use_as_value(uses, boolean_keys)

    def _use_as_value(self, uses: list[ast.AST], boolean_keys: frozenset[str]) -> AnswerUse:
        """Describe an answer that the function compares or takes apart, and does not only test."""
        comparisons = [self._compared_words(each) for each in uses]
        words = tuple(word for each in comparisons for word in each)
        knows_consent = any(consent_in(word) is not None for word in words)
        if all(comparisons) and knows_consent:
            return AnswerUse(words=words, is_inspected=True)
        fields = [field for each in uses if (field := self._field_of(each))]
        if len(fields) == len(uses):
            return AnswerUse(
                is_object=True, flags=self._flags_among(fields, boolean_keys), is_inspected=True
            )
        reads_consent = any(name in CONSENT_FIELDS for name, _ in fields)
        is_text = knows_consent or reads_consent or all(map(self._has_default_text, uses))
        return AnswerUse(
            is_inspected=any(map(self._is_inspected, uses)),
            is_text=is_text,
            text_prefixes=() if is_text else tuple(self._recognized_refusals(uses)),
        )

    def _recognized_refusals(self, uses: list[ast.AST]) -> Iterator[str]:
        """Yield how the refusals begin that the function tells from a yes, after its last test.

        That test looks for a missing answer, as in `not answer or answer.startswith("y")`, and a
        false refusal would count as missing. Before any other word, it can be the only approval.
        """
        values = [each for each in uses if isinstance(each, ast.expr)]
        tests = [
            each
            for each in values
            if self._is_condition(each, frozenset()) or isinstance(self._parents[each], ast.BoolOp)
        ]
        if not tests:
            return
        test = max(tests, key=_end_of)
        comparisons = [found for each in values for found in self._comparisons_of(each)]
        for comparison in comparisons:
            if _end_of(comparison) > _end_of(test):
                yield from self._refusals_in(comparison, test)

    def _refusals_in(self, comparison: ast.AST, test: ast.AST) -> list[str]:
        """Return the prefixes of the refusals that a comparison handles: "" if it needs a yes."""
        words, parent = _words_in(comparison), self._parents[comparison]
        # Away from the test, "ok" can mean that an approval has no comment.
        is_beside_test = isinstance(parent, ast.BoolOp) and test in ast.walk(parent)
        if any(map(consent_in, words)) or ("ok" in words and is_beside_test):
            return [""]
        if self._is_negated(test) or self._is_negated(comparison):
            return []  # In `not answer or answer[0] == "n"`, a false refusal is right.
        return [word for word in words if consent_in(word) is False]

    def _comparisons_of(self, node: ast.AST) -> Iterator[ast.expr | ast.pattern]:
        """Yield the expressions that compare the text of this value, or a part of that text."""
        if self._field_of(node):
            return
        match parent := self._parents[node]:
            case ast.Compare() | ast.Call(ast.Attribute(attr="startswith" | "match")):
                yield parent
            case ast.Match(cases=cases):
                yield from (each.pattern for each in cases)
            case ast.Call(args=arguments) if node in arguments and _called_name(parent) != "str":
                pass
            case ast.IfExp(test) if test is node:
                pass
            case ast.Attribute() | ast.Subscript() | ast.Call() | ast.IfExp() | ast.BoolOp():
                # Only later uses count, because a variable can be assigned from itself.
                for each in self._uses(parent):
                    is_later = isinstance(each, ast.expr) and _end_of(each) > _end_of(parent)
                    if each is parent or is_later:
                        yield from self._comparisons_of(each)

    def _is_negated(self, node: ast.AST) -> bool:
        has_negation = any(isinstance(each, ast.NotEq | ast.NotIn) for each in ast.walk(node))
        return has_negation or isinstance(self._parents[node], ast.UnaryOp)

    def reads_answer(self) -> bool:
        """Whether the instruction takes the latest answer apart, or parses it."""
        if self._node is None:
            return False
        calls = [
            each
            for each in self._scope
            if isinstance(each, ast.Call) and _called_name(each) == self._asks
        ]
        earlier = [each for each in calls if _end_of(each) <= _end_of(self._node)]
        parts: list[ast.AST] = [max(earlier, key=_end_of)] if earlier else []
        for part in parts:  # the list grows
            readers = {
                self._parents[each] for each in self._uses(part) if self._is_taken_apart(each)
            }
            parts.extend(readers.difference(parts))
        return self._node in parts

    def _function_of(self, node: ast.AST | None) -> ast.AST | None:
        while node is not None and not isinstance(node, _FUNCTIONS):
            node = self._parents.get(node)
        return node

    def _uses(self, node: ast.AST) -> list[ast.AST]:
        return [each for each in self._values(node) if not self._is_shown(each, _LOG_CALLS)]

    def _values(self, node: ast.AST, followed: tuple[str, ...] = ()) -> Iterator[ast.AST]:
        """Yield the expressions that have the value of this one, and do not only put it into a
        local variable.
        """
        parent = self._parents[node]
        match parent:
            case ast.Await():
                yield from self._values(parent, followed)
            case ast.BoolOp(values=[*_, last]) if last is node:
                yield from self._values(parent, followed)
            case ast.AnnAssign(annotation=ast.Name("bool")):
                yield node
            case (
                ast.Assign([ast.Name(name)])
                | ast.AnnAssign(ast.Name(name))
                | ast.NamedExpr(ast.Name(name))
            ) if name not in followed and self._is_local(name):
                for each in self._variables(name, ast.Load):
                    yield from self._values(each, (*followed, name))
                if isinstance(parent, ast.NamedExpr):
                    yield from self._values(parent, followed)
            case _:
                yield node

    def _is_logged_after(self, node: ast.AST, tests: list[ast.AST]) -> bool:
        """Whether the last use of the answer is no test, as in `if note: print(note)`."""
        values = [each for each in self._values(node) if isinstance(each, ast.expr)]
        return max(values, key=_end_of) not in tests

    def _is_shown(self, node: ast.AST, calls: tuple[str, ...]) -> bool:
        parent = self._parents[node]
        is_formatting = isinstance(
            parent,
            ast.FormattedValue | ast.JoinedStr | ast.BinOp | ast.keyword | ast.Tuple | ast.Dict,
        )
        if is_formatting or _called_name(parent) in ("str", "repr", "format"):
            return self._is_shown(parent, calls)
        return _called_name(parent) in calls and isinstance(
            self._parents[parent], ast.Expr | ast.Await
        )

    def _is_local(self, name: str) -> bool:
        """Whether only this function reads the variable, and puts nothing else into it."""
        is_shared = any(
            isinstance(each, ast.Global | ast.Nonlocal) and name in each.names
            for each in self._scope
        )
        if is_shared or any(_called_name(each) in ("locals", "vars") for each in self._scope):
            return False
        assignments = [self._parents[each] for each in self._variables(name, ast.Store)]
        return len(assignments) == 1 or all(map(self._is_answer_or_constant, assignments))

    def _is_answer_or_constant(self, node: ast.AST) -> bool:
        if isinstance(node, ast.Assign | ast.NamedExpr | ast.Await):
            return self._is_answer_or_constant(node.value)
        return isinstance(node, ast.Constant) or _called_name(node) == self._asks

    def _variables(self, name: str, access: type[ast.expr_context]) -> list[ast.Name]:
        return [
            each
            for each in self._scope
            if isinstance(each, ast.Name) and each.id == name and isinstance(each.ctx, access)
        ]

    def _are_tests(self, uses: list[ast.AST], boolean_keys: frozenset[str]) -> bool:
        """Whether all uses test the answer.

        Beside a test, `{"approved": answer}` only records its outcome.
        """
        is_tested = any(self._is_condition(each, boolean_keys) for each in uses)
        return is_tested and all(
            self._is_condition(each, boolean_keys.union(CONSENT_FIELDS)) for each in uses
        )

    def _is_condition(self, node: ast.AST, boolean_keys: frozenset[str]) -> bool:
        match parent := self._parents[node]:
            case ast.If(test) | ast.IfExp(test) | ast.While(test) | ast.Assert(test):
                return test is node
            case ast.comprehension(ifs=tests):
                return node in tests
            case ast.BoolOp():
                return self._is_condition(parent, boolean_keys)
            case ast.keyword(name) | ast.Assign(
                [ast.Subscript(slice=ast.Constant(str(name))) | ast.Attribute(attr=name)]
            ):
                return name in boolean_keys
            case ast.Return():
                returned = getattr(self._function_of(node), "returns", None)
                return isinstance(returned, ast.Name) and returned.id == "bool"
            case ast.Dict(keys, values):
                pairs = zip(keys, values, strict=True)
                return any(value is node and _text_in(key) in boolean_keys for key, value in pairs)
            case (
                ast.UnaryOp(ast.Not())
                | ast.Call(ast.Name("bool"))
                | ast.AnnAssign(annotation=ast.Name("bool"))
                | ast.Compare(comparators=[ast.Constant(bool())])
            ):
                return True
        return False

    def _compared_words(self, node: ast.AST) -> list[str]:
        """Return the words with which the answer is compared; none for any other use."""
        match parent := self._parents[node]:
            case ast.Attribute(attr="strip" | "lower" | "casefold"):
                return self._compared_words(self._parents[parent])
            case ast.Compare(_, [ast.Eq() | ast.NotEq()], [ast.Constant(str(word))]):
                return [word]
            case ast.Compare(
                _, [ast.In() | ast.NotIn()], [ast.Tuple(items) | ast.List(items) | ast.Set(items)]
            ):
                words = [_text_in(each) for each in items]
                return words if all(words) else []
        return []

    def _field_of(self, node: ast.AST) -> tuple[str, ast.AST] | None:
        """Return the name and the expression, for `node["name"]` and `node.get("name")`."""
        parent = self._parents[node]
        match parent, self._parents[parent]:
            case ast.Subscript(_, ast.Constant(str(name)), ast.Load()), _:
                return name, parent
            case ast.Attribute(attr="get"), ast.Call(args=[ast.Constant(str(name)), *_]) as call:
                return name, call
        return None

    def _flags_among(
        self, fields: list[tuple[str, ast.AST]], boolean_keys: frozenset[str]
    ) -> tuple[str, ...]:
        uses: dict[str, list[ast.AST]] = {}
        for name, node in fields:
            uses.setdefault(name, []).extend(self._uses(node))
        return tuple(name for name in uses if self._are_tests(uses[name], boolean_keys))

    def _has_default_text(self, node: ast.AST) -> bool:
        """Whether the answer has a default text, as in `answer or "nothing"`."""
        match self._parents[node]:
            case ast.BoolOp(ast.Or(), [_, ast.Constant(str())]):
                return True
        return False

    def _is_inspected(self, node: ast.AST) -> bool:
        parent = self._parents[node]
        if self._is_condition(node, frozenset()):
            return False
        if isinstance(parent, ast.Call):
            # a result that is dropped decides nothing
            return not isinstance(self._parents[parent], ast.Expr)
        return isinstance(parent, ast.Attribute | ast.Subscript | ast.Compare | ast.Match)

    def _is_taken_apart(self, node: ast.AST) -> bool:
        match parent := self._parents[node]:
            case ast.Attribute(value) | ast.Subscript(value):
                # the value of `routes[answer]` is no part of the answer
                return value is node or parent is self._node
            case ast.Call(function):
                return (function is node and isinstance(node, ast.Attribute)) or _called_name(
                    parent
                ) in _PARSERS
        return False


def use_in_caller(*, wrappers: int = 0) -> AnswerUse:
    """Return how the function that has called a method `ask` uses the answer.

    `wrappers` counts the frames of decorators between the two.
    """
    caller = sys._getframe(2 + wrappers)  # noqa: SLF001  # documented
    return _use_of_ask(caller.f_code, caller.f_lasti)


@lru_cache
def _use_of_ask(code: CodeType, offset: int) -> AnswerUse:
    """Return how the call of `ask` at this instruction uses its answer.

    A replay passes each of its questions again, so the result is cached.
    """
    return CallSite(code, offset, "ask").answer_use()


@lru_cache(_FILES_MAX)
def _syntax_of(
    source: str,
) -> tuple[dict[ast.AST, ast.AST], dict[tuple[int | None, int | None], ast.expr]]:
    """Return the parent of each node, and the calls and lookups by the position of their end.

    Their start would not do, because the compiler can move the start of an instruction.
    """
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError, ValueError:  # the file has changed since its import
        return {}, {}
    parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
    return parents, {
        _end_of(each): each
        for each in nodes
        if isinstance(each, ast.Call | ast.Attribute | ast.Subscript)
    }


def _end_of(node: ast.expr | ast.pattern) -> tuple[int, int]:
    return node.end_lineno or 0, node.end_col_offset or 0


def _called_name(node: ast.AST) -> str:
    match node:
        case ast.Call(ast.Name(name) | ast.Attribute(attr=name)):
            return name
    return ""


def _words_in(node: ast.AST) -> list[str]:
    """Return the texts in an expression, in lower case. The letters "yY" count as "y"."""
    texts = [_text_in(each).lower() for each in ast.walk(node)]
    return [text[0] if len(set(text)) == 1 else text for text in texts]


def _text_in(node: ast.AST | None) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""
