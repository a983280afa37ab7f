"""Notifications for runs that need the user. Register a hook with `Book.on_pending`."""

from agentbook.agents.hooks import Notification, Webhook

__all__ = ["Notification", "Webhook"]
