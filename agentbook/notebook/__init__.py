"""The IPython extension: ``%load_ext agentbook`` registers the magics and the live views.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentbook.base.errors import MissingExtra

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


def load_ipython_extension(shell: InteractiveShell) -> None:
    """Register the magics and the live views. This is idempotent, and does not open a book."""
    try:
        import anywidget  # pyright: ignore[reportUnusedImport]  # noqa: F401 - only asked whether it is there
    except ImportError:
        raise MissingExtra("%load_ext agentbook", "notebook") from None
    from agentbook.notebook.extension import load

    load(shell)


def unload_ipython_extension(shell: InteractiveShell) -> None:
    """Unregister the magics and the live views. The book and its runs are unaffected."""
    from agentbook.notebook.extension import unload

    unload(shell)
