"""Runs on a fleet that is struck at random (`make soak NAME=chaos`)."""
