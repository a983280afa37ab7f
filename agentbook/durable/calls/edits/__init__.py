"""Describes everything that decides what an agent does (internals/calls.md, Results of other code)."""
