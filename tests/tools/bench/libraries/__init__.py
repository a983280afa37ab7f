"""Other durable-execution libraries. Their `Peer` classes have the methods of that in `peer.py` or `peer_agent.py`."""
