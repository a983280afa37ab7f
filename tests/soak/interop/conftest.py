"""The fixture that these checks share with the gateway's tests."""

from live.gateway.conftest import gateway

__all__ = ["gateway"]
