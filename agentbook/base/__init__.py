"""What every layer uses: the codec, errors, settings, ids, the clock and the operating system.

This package is internal. Import public names from `agentbook`.
"""
