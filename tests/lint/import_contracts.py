"""Contracts for import-linter, whose own contracts see only whole modules."""

import ast
from collections.abc import Iterator
from pathlib import Path

from importlinter import Contract, ContractCheck, fields, output


class ForbiddenNames(Contract):
    """No module in `source_packages` imports one of `names`, or reaches one as an attribute.

    Where a name comes from is not checked, so that a re-export does not get around the contract. `module` must define
    all of the names, so that a rename does not either.
    """

    source_packages = fields.ListField(subfield=fields.StringField())
    except_packages = fields.ListField(subfield=fields.StringField())
    module = fields.StringField()
    names = fields.ListField(subfield=fields.StringField())

    def check(self, graph, verbose) -> ContractCheck:
        defined = {
            node.name for node in _nodes(_path(self.module).with_suffix(".py")) if isinstance(node, ast.ClassDef)
        }
        problems = [f"{self.module} does not define {name}" for name in self.names if name not in defined]
        for package in self.source_packages:
            for file in sorted(_path(package).rglob("*.py")):
                if file.parent in map(_path, self.except_packages):
                    continue
                for node in _nodes(file):
                    name = node.name if isinstance(node, ast.alias) else getattr(node, "attr", None)
                    if name in self.names:
                        problems.append(f"{file}:{node.lineno} uses {name}")
        return ContractCheck(kept=not problems, metadata={"problems": problems})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for problem in check.metadata["problems"]:
            output.print_error(problem)


class ConfinedNames(Contract):
    """Within `source_packages`, only `except_modules` use a name that contains one of `words`, or one of `names`.

    `names` does not apply to a function's own variables and parameters. An exception that is not needed is an error
    too, so that the list stays short.
    """

    source_packages = fields.ListField(subfield=fields.StringField())
    except_modules = fields.ListField(subfield=fields.StringField())
    words = fields.ListField(subfield=fields.StringField())
    names = fields.ListField(subfield=fields.StringField())

    def check(self, graph, verbose) -> ContractCheck:
        exceptions = {_path(module).with_suffix(".py") for module in self.except_modules}
        problems = []
        needed = set()
        for package in self.source_packages:
            for file in sorted(_path(package).rglob("*.py")):
                uses = [f"{file}:{line} uses {name}" for line, name in self._uses(file)]
                if file not in exceptions:
                    problems += uses
                elif uses:
                    needed.add(file)
        problems += [f"{file} needs no exception" for file in sorted(exceptions - needed)]
        return ContractCheck(kept=not problems, metadata={"problems": problems})

    def _uses(self, file: Path) -> Iterator[tuple[int, str]]:
        for node in _nodes(file):
            for field in ("attr", "name", "module", "id", "arg"):
                name = getattr(node, field, None)
                if not isinstance(name, str):
                    continue
                is_local = field in ("id", "arg")
                if any(word in name.lower() for word in self.words) or (name in self.names and not is_local):
                    yield node.lineno, name

    render_broken_contract = ForbiddenNames.render_broken_contract


def _path(module: str) -> Path:
    return Path(*module.split("."))


def _nodes(file: Path) -> Iterator[ast.AST]:
    return ast.walk(ast.parse(file.read_text(encoding="utf-8")))
