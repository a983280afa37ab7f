"""Sends requests to a widget in a kernel, as its view does."""

import re
from itertools import count

numbers = count()


def ask(kernel, comm, **message):
    """Send a message as a view does, and return the final reply."""
    request = f"view.{next(numbers)}"
    kernel.send(comm, {**message, "id": request})
    replies = lambda: [each for each in kernel.told(comm) if each.get("id") == request and each["type"] != "heard"]  # noqa: E731
    return kernel.until(replies)[0]


def chat(kernel, comm, status):
    """Return the card's chat once its run has this status."""
    return kernel.until(lambda: (now := ask(kernel, comm, type="snapshot")["chat"])["head"]["status"] == status and now)


def answers(shown):
    spoken = (entry["html"] for entry in shown["entries"] if entry["kind"] == "agent")
    return [re.findall("<p>(.*)</p>", html)[0] for html in spoken]
