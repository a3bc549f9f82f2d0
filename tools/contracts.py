"""Custom contracts for import-linter: pure packages, and no import cycles between modules.

A pure package does no I/O: time, bytes and randomness are passed in. The contract follows each of its imports,
including those through our other packages, to anything on the forbidden list. A listed package need not exist.
"""

from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import cast, override

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output
from importlinter.application import contract_utils
from importlinter.domain.imports import ImportExpression


class PureContract(Contract):
    """No module of `packages` imports, even indirectly, a `forbidden` module outside its own package.

    The subpackages in `without` are not checked, but a module that imports them is.
    """

    type_name = "pure"

    packages = fields.SetField(subfield=fields.StringField())
    forbidden = fields.SetField(subfield=fields.StringField())
    without = fields.SetField(subfield=fields.StringField(), required=False)
    ignored_imports = fields.SetField(subfield=fields.ImportExpressionField(), required=False)

    @override
    def check(self, graph: ImportGraph, verbose: bool, **kwargs: object) -> ContractCheck:
        """Collect the shortest chain of imports from each offending module."""
        ignored = cast("list[ImportExpression] | None", self.ignored_imports)
        contract_utils.remove_ignored_imports(graph, ignored, contract_utils.AlertLevel.ERROR)
        packages = sorted(cast("set[str]", self.packages))
        forbidden = sorted(cast("set[str]", self.forbidden))
        chains = [chain for package in packages for chain in _chains_out(graph, package, forbidden)]
        without = cast("set[str] | None", self.without) or set()
        chains = [chain for chain in chains if not any(_is_within(chain[0], package) for package in without)]
        # Do not report a module merely because it imports another offender.
        firsts = {chain[0] for chain in chains}
        reported = [chain for chain in chains if not firsts.intersection(chain[1:])]
        output.verbose_print(verbose, f"{len(reported)} chains lead out of {len(packages)} packages.")
        return ContractCheck(kept=not reported, metadata={"chains": reported})

    @override
    def render_broken_contract(self, check: ContractCheck) -> None:
        """Print each chain on a line of its own."""
        for chain in cast("list[tuple[str, ...]]", check.metadata["chains"]):
            output.print_error(" -> ".join(chain), bold=False)
        output.new_line()


class AcyclicContract(Contract):
    """No module of `packages` imports itself through other modules. Local and type-only imports count."""

    type_name = "acyclic"

    packages = fields.SetField(subfield=fields.StringField())

    @override
    def check(self, graph: ImportGraph, verbose: bool, **kwargs: object) -> ContractCheck:
        """Collect cycles that have no import in common."""
        packages = cast("set[str]", self.packages)
        modules = {module for module in graph.modules if any(_is_within(module, root) for root in packages)}
        cycles = find_cycles({module: graph.find_modules_directly_imported_by(module) & modules for module in modules})
        return ContractCheck(kept=not cycles, metadata={"cycles": cycles})

    @override
    def render_broken_contract(self, check: ContractCheck) -> None:
        """Print each cycle on a line of its own."""
        for cycle in cast("list[list[str]]", check.metadata["cycles"]):
            output.print_error(" -> ".join(cycle), bold=False)
        output.new_line()


def find_cycles(imports: dict[str, set[str]]) -> list[list[str]]:
    """Return cycles that share no edge, each from a module back to itself. ``imports`` maps importer to imported."""
    remaining = {module: sorted(imports[module]) for module in sorted(imports)}
    cycles = []
    while True:
        try:
            TopologicalSorter(remaining).prepare()
        except CycleError as error:
            cycle = error.args[1][::-1]
            cycles.append(cycle)
            for importer, imported in pairwise(cycle):
                remaining[importer].remove(imported)
        else:
            return cycles


def _chains_out(graph: ImportGraph, package: str, forbidden: list[str]) -> list[tuple[str, ...]]:
    targets = {
        module
        for module in graph.modules
        if any(_is_within(module, root) for root in forbidden) and not _is_within(module, package)
    }
    sources = [module for module in graph.modules if _is_within(module, package)]
    found = [
        graph.find_shortest_chain(importer=source, imported=target)
        for source in sorted(sources)
        for target in sorted(targets & graph.find_upstream_modules(source))
    ]
    return [chain for chain in found if chain]


def _is_within(module: str, package: str) -> bool:
    return module == package or module.startswith(package + ".")
