"""Reads from source code which variables and attributes its functions may change.

Values are followed by name, through assignments, arguments and results. Two functions or attributes of the same name
are not told apart, so a doubt always makes more names count as changed. The names have these forms:

- ``db``: a global, or a variable of a closure.
- ``.db``: an attribute of any object.
- ``save:db`` and ``save:0``: a local variable of the function `save`, and its first argument.
- ``load()``: the result of the function `load`.
- ``db=``: the variable `db` itself, which an assignment changes.
- ``def save``: stands for all changes that the function `save` makes, which count only if an agent may call it.
"""

from __future__ import annotations

import ast
import functools
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_CHANGING_METHODS = _names(
    "add append appendleft clear difference_update discard drop_in_place extend extendleft fill insert insert_column "
    "intersection_update move_to_end pop popitem popleft put remove replace_column resize reverse rotate setdefault "
    "sort subtract symmetric_difference_update update __delitem__ __iadd__ __setitem__"
)
_CHANGING_FUNCTIONS = _names(
    "copyto delattr delitem fill_diagonal heapify heappop heappush heappushpop heapreplace insort insort_left "
    "insort_right putmask setattr setitem shuffle __setattr__"
)
"""Functions of libraries that change their first argument. All others are taken to only read."""

_SELECTING = _names("asarray cast choice get getattr max min next pop popleft ravel reshape setdefault view")
"""Calls whose result may be a part of an argument."""

_COPYING = _names("chain copy dict enumerate filter islice items iter list reversed sample sorted tuple values zip")
"""Calls whose result is new, but holds the items of an argument."""

_INDEXERS = _names("at flat iat iloc loc __dict__")
CONSTRUCTORS = _names("__init__ __post_init__ model_post_init")
_DISPLAYS = ast.List | ast.Set | ast.Dict | ast.ListComp | ast.SetComp | ast.DictComp
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class Mutation(NamedTuple):
    """A change of the value that has a name, or of something inside that value."""

    name: str
    is_inside: bool


def assignment_of(name: str) -> Mutation:
    return Mutation(f"{name}=", False)


def call_of(function: str) -> Mutation:
    return Mutation(f"def {function}", False)


@dataclass(eq=False)
class Mutations:
    """What the functions of one source change.

    Attributes:
        direct: the changes of functions that any code may call: methods, and nested or decorated functions.
        implied: for each change, those that it may also be, because two names refer to the same value, or
            because one function calls another.
    """

    direct: set[Mutation] = field(default_factory=set[Mutation])
    implied: defaultdict[Mutation, set[Mutation]] = field(default_factory=lambda: defaultdict(set))


@functools.lru_cache(maxsize=512)
def mutations_in(source: str) -> Mutations | None:
    """Return what the functions in a file or a cell change; None if the source is missing or invalid."""
    if not source:
        return None
    found = Mutations()
    try:
        _Scope(found, ast.parse(source)).read()
    except (SyntaxError, ValueError, RecursionError):
        return None
    return found


class _Scope:
    """Reads one function, or the statements outside all functions. Those prepare data, so their changes are ignored."""

    def __init__(
        self, found: Mutations, node: ast.Module | _Function, name: str = "", *, is_plain: bool = False
    ) -> None:
        self._found = found
        self._changes = found.implied[call_of(name)] if is_plain else found.direct
        self._node = node
        self._name = name
        self._nodes = list(_own_nodes(node))
        self._declared = _declared(self._nodes)
        self._parameters: list[str] = []
        self._locals: set[str] = set()
        if not isinstance(node, ast.Module):
            self._parameters = _parameters(node)
            captured = {name for inner in self._nodes if isinstance(inner, _Function) for name in _free(inner)}
            self._locals = _bound(node, self._nodes) - captured

    def read(self) -> None:
        if not isinstance(self._node, ast.Module):
            self._read_signature(self._node)
        classes = {id(item): node.name for node in self._nodes if isinstance(node, ast.ClassDef) for item in node.body}
        called = {id(node.func) for node in self._nodes if isinstance(node, ast.Call)}
        for node in self._nodes:
            if isinstance(node, _Function):
                name = getattr(node, "name", "<lambda>")
                if name == "__init__":
                    name = classes.get(id(node), name)
                is_plain = not (self._name or id(node) in classes or getattr(node, "decorator_list", True))
                _Scope(self._found, node, name, is_plain=is_plain).read()
                continue
            self._read_flow(node)
            is_named = isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load)
            if self._name or (is_named and id(node) not in called):  # passed on, as in `log = lines.append`
                self._read_change(node)
                if is_named:
                    self._changes.add(call_of(_last_name(node)))

    def _read_signature(self, function: _Function) -> None:
        positional = [argument.arg for argument in (*function.args.posonlyargs, *function.args.args)]
        first = -1 if positional[:1] in (["self"], ["cls"]) else 0
        for position, parameter in enumerate(positional, first):
            self._alias(self._variable(parameter), f"{self._name}:{position}")
        for parameter in self._parameters:
            self._alias(self._variable(parameter), f"{self._name}:{parameter}")
        if isinstance(function, ast.Lambda):
            self._bind(f"{self._name}()", function.body)

    def _read_change(self, node: ast.AST) -> None:
        match node:
            case ast.Name(id=name, ctx=ast.Store() | ast.Del()) if name in self._declared:
                self._changes.add(assignment_of(name))
            case ast.Subscript(value=value, ctx=ast.Store() | ast.Del()):
                self._change(value)
            case ast.Attribute(value=value, attr=attribute, ctx=ast.Store() | ast.Del()):
                is_setup = getattr(self._node, "name", "") in CONSTRUCTORS
                if not (is_setup and isinstance(value, ast.Name) and value.id in self._parameters[:1]):
                    self._changes.update(map(assignment_of, self._attribute(value, attribute)))
                    self._change(value, inside=True)
            case ast.Attribute(value=value, attr=attribute) if attribute in _CHANGING_METHODS:
                self._change(value)
            # Otherwise `+=` on a local variable is nearly always arithmetic.
            case ast.AugAssign(target=ast.Name(id=name) as target, value=value):
                if name in self._parameters or isinstance(value, _DISPLAYS):
                    self._change(target)
            case ast.AugAssign(target=ast.Attribute() as target):
                self._change(target)
            case ast.Call():
                self._read_changing_call(node)
            case _:
                pass

    def _read_changing_call(self, call: ast.Call) -> None:
        changed = call.args[:1] if _last_name(call.func) in _CHANGING_FUNCTIONS else []
        for keyword in call.keywords:
            is_false = isinstance(keyword.value, ast.Constant) and not keyword.value.value
            if keyword.arg == "inplace" and not is_false and isinstance(call.func, ast.Attribute):
                changed.append(call.func.value)
            elif keyword.arg == "out":
                changed.append(keyword.value)
        is_variable = isinstance(call.func, ast.Name) and call.func.id in self._locals
        if is_variable or isinstance(call.func, ast.Subscript | ast.Call):  # it may be any function
            changed += [*call.args, *(keyword.value for keyword in call.keywords)]
        for value in changed:
            self._change(value)

    def _read_flow(self, node: ast.AST) -> None:
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._assign(target, value)
            case ast.AnnAssign(target=target, value=ast.expr() as value) | ast.NamedExpr(target=target, value=value):
                self._assign(target, value)
            case ast.withitem(optional_vars=ast.expr() as target, context_expr=value):
                self._assign(target, value)
            case ast.For() | ast.AsyncFor() | ast.comprehension():
                self._assign(node.target, _item_of(node.iter))
            case ast.Return(value=ast.expr() as value):
                self._bind(f"{self._name}()", value)
            case ast.Yield(value=ast.expr() as value):  # to a loop, or to a `with` statement
                self._bind(f"{self._name}()", value)
                self._bind(f"{self._name}()", ast.List([value]))
            case ast.alias(name=name, asname=str(other)):
                self._alias(self._variable(other), name)
                self._alias(call_of(other).name, call_of(name).name)
            case ast.Call():
                self._read_arguments(node)
            case _:
                pass

    def _read_arguments(self, call: ast.Call) -> None:
        if isinstance(call.func, ast.Attribute):
            self._bind(f"{call.func.attr}:-1", call.func.value)
            if call.func.attr in _CHANGING_METHODS:
                self._store(call.func.value, call.args)
        # An argument may be the function that gets the next ones, as in `partial(save, db)` or a step.
        for start, function in enumerate([call.func, *call.args]):
            name = _last_name(function)
            if not name:
                continue
            for position, argument in enumerate(call.args[start:]):
                self._bind(f"{name}:{position}", argument)
            for keyword in call.keywords:
                self._bind(f"{name}:{keyword.arg}", keyword.value)
        for keyword in call.keywords:  # it may become a field
            self._bind(f".{keyword.arg}", keyword.value)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        match target:
            case ast.Name(id=name):
                self._bind(self._variable(name), value)
            case ast.Attribute(attr=attribute):
                self._bind(f".{attribute}", value)
            case ast.Subscript(value=container):
                self._store(container, [value])
            case ast.Tuple(elts=targets) | ast.List(elts=targets):
                is_pairwise = isinstance(value, ast.Tuple) and len(value.elts) == len(targets)
                for position, item in enumerate(targets):
                    self._assign(item, getattr(value, "elts", [])[position] if is_pairwise else _item_of(value))
            case _:
                pass

    def _store(self, container: ast.expr, items: list[ast.expr]) -> None:
        if isinstance(container, ast.Name):
            self._bind(self._variable(container.id), ast.List(items))

    def _bind(self, name: str, value: ast.expr) -> None:
        for inside in (False, True):
            implied = set(self._affected(value, inside))
            if implied:
                self._found.implied[Mutation(name, inside)] |= implied

    def _alias(self, name: str, other: str) -> None:
        for inside in (False, True):
            self._found.implied[Mutation(name, inside)].add(Mutation(other, inside))

    def _change(self, value: ast.expr, *, inside: bool = False) -> None:
        self._changes.update(self._affected(value, inside))

    def _affected(self, value: ast.expr, inside: bool) -> Iterator[Mutation]:
        """Yield what changes if the value of an expression does, or something inside that value."""
        match value:
            case ast.Name(id=name):
                yield Mutation(self._variable(name), inside)
            case ast.Attribute(value=holder, attr=attribute) if attribute in _INDEXERS:
                yield from self._affected(holder, inside)
            case ast.Attribute(value=holder, attr=attribute):
                yield from (Mutation(name, inside) for name in self._attribute(holder, attribute))
                yield from self._affected(holder, True)
            case ast.Subscript(value=holder, slice=index) if not _is_filter(index):
                yield from self._affected(holder, True)
            case ast.Call():
                yield from self._affected_by_result(value, inside)
            case ast.Await() | ast.Starred() | ast.NamedExpr():
                yield from self._affected(value.value, inside)
            case ast.IfExp() | ast.BoolOp():
                for option in value.values if isinstance(value, ast.BoolOp) else (value.body, value.orelse):
                    yield from self._affected(option, inside)
            case ast.BinOp() if inside:
                yield from self._affected(value.left, True)
                yield from self._affected(value.right, True)
            case _ if inside:
                for item in _items(value):
                    yield from self._affected(item, False)
                    yield from self._affected(item, True)
            case _:
                pass

    def _affected_by_result(self, call: ast.Call, inside: bool) -> Iterator[Mutation]:
        name = _last_name(call.func)
        yield Mutation(f"{name}()", inside)
        sources = [*call.args, call.func.value] if isinstance(call.func, ast.Attribute) else call.args
        for source in sources:
            if name == "vars":
                yield from self._affected(source, inside)
            elif name in _SELECTING or (inside and name in _COPYING):
                yield from self._affected(source, True)

    def _variable(self, name: str) -> str:
        return f"{self._name}:{name}" if name in self._locals else name

    def _attribute(self, holder: ast.expr, attribute: str) -> list[str]:
        may_be_module = isinstance(holder, ast.Name) and holder.id not in self._locals and holder.id != "self"
        return [f".{attribute}", attribute] if may_be_module else [f".{attribute}"]


def _own_nodes(scope: ast.Module | _Function) -> Iterator[ast.AST]:
    """Yield the nodes of a scope, including its nested functions but not their contents."""
    pending: list[ast.AST] = [scope.body] if isinstance(scope, ast.Lambda) else list(scope.body)
    while pending:
        node = pending.pop()
        yield node
        if not isinstance(node, _Function):
            pending += ast.iter_child_nodes(node)


def _parameters(function: _Function) -> list[str]:
    return [node.arg for node in ast.iter_child_nodes(function.args) if isinstance(node, ast.arg)]


def _declared(nodes: list[ast.AST]) -> set[str]:
    return {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}


def _bound(function: _Function, nodes: list[ast.AST]) -> set[str]:
    stored = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return stored.union(_parameters(function)) - _declared(nodes)


def _free(function: _Function) -> set[str]:
    nodes = list(_own_nodes(function))
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    for node in nodes:
        if isinstance(node, _Function):
            names |= _free(node)
    return names - _bound(function, nodes)


def _last_name(function: ast.AST) -> str:
    if isinstance(function, ast.Attribute):
        return function.attr
    return function.id if isinstance(function, ast.Name) else ""


def _item_of(container: ast.expr) -> ast.expr:
    return ast.Subscript(container, ast.Constant(0))


def _items(display: ast.expr) -> list[ast.expr]:
    match display:
        case ast.List() | ast.Tuple() | ast.Set():
            return display.elts
        case ast.Dict():
            return display.values
        case ast.ListComp() | ast.SetComp() | ast.GeneratorExp():
            return [display.elt]
        case ast.DictComp():
            return [display.value]
        case _:
            return []


def _is_filter(index: ast.expr) -> bool:
    """Return whether an index selects a copy of some rows or columns, as in ``df[df.price > 0]``."""
    if isinstance(index, ast.Tuple):
        return any(map(_is_filter, index.elts))
    return isinstance(index, ast.Compare | ast.List) or isinstance(
        getattr(index, "op", None), ast.BitAnd | ast.BitOr | ast.Invert
    )
