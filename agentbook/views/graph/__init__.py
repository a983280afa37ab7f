"""The graph of a run, a batch or an agent, in Mermaid and Graphviz.

This package is internal. Import public names from `agentbook`.
"""
