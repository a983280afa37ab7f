"""Which notebook cell is executing, and whether it is a cell that has executed before (internals/notebook.md).

`origin` names the executing notebook and cell. `executed_cells` and `saved_cells` hold the only evidence about other
cells: what the kernel has seen, and the saved file. `matching` decides from that evidence. marimo has no magics, and
`marimo_cells` finds its executing cell. `block_matching` decides the same for a `book.run` block, also in a script,
from the digests of `block_source`.

This package is internal. Import public names from `agentbook`.
"""
