"""Guard removal: each guard taken out alone makes a named test fail by its assertion (`make guards`)."""
