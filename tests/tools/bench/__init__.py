"""Benchmarks: what agentbook costs over the least that its design can cost. See README.md."""
