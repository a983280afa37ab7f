"""Other durable-execution libraries. Each module has a class `Peer` with the methods of the one in `peer.py`."""
