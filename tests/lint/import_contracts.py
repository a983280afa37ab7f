"""A contract for import-linter, whose own contracts see only whole modules."""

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


def _path(module: str) -> Path:
    return Path(*module.split("."))


def _nodes(file: Path) -> Iterator[ast.AST]:
    return ast.walk(ast.parse(file.read_text(encoding="utf-8")))
