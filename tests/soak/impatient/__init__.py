"""An impatient user edits, interrupts and reloads a notebook at random (`make soak NAME=impatient`)."""
