"""The worker: takes tasks from the queue and executes turns, including the user's code.

A task passes through these layers:

1. `Worker` (worker.py) pulls task messages for its registered types (registry.py).
2. `TaskDelivery` (task_delivery.py) owns one delivery: it executes turns and sends heartbeats. Its parts settle the
   message (task_message.py), find the code (task_routing.py), answer probes (holder_probes.py) and save the next turn
   (continuation.py).
3. `Turn` (turn.py) runs the code and ends the turn. Its parts (turn_*.py) claim the journal, place inputs, stream
   previews and publish events. Handlers see it as a `TaskContext`.
4. `attempt` (attempt.py) calls the handler and guarantees that the turn ends with a record or a signal.
5. The handler is the user's own, a workflow (registry.py), the agent loop (agent_loop.py) or a rollback (rollback.py).

The run of a `book.run` block has no task message: the book claims it directly (`agentbook.blocks`).

This package is internal. Import public names from `agentbook`.
"""
