"""Signed Merkle trees over runs, and offline proofs of single calls (docs/concepts/proofs.md).

This package is internal. Import public names from `agentbook`.
"""
