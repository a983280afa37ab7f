"""A local server that answers like real providers, and counts what it is asked."""
