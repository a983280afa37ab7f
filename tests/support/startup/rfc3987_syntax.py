"""Hides the package of this name, which compiles its grammar for over a second in each process that reads a notebook.

JupyterLab installs it, and jsonschema imports it if it can. Without it, jsonschema does not validate the format "iri".
"""

raise ImportError("hidden by tests/support/startup")
