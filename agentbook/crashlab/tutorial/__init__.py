"""The graded parts of the tutorial: the question at the end of each notebook, and the exercise "Build a fence".

Neither needs a server or a book. The module `shop` has the example agent.

    >>> from agentbook.crashlab.tutorial import fence
    >>> fence.check(1, lambda log, bank: bank.pay("ada", 50)).flaw.message
    'ada is paid twice'
"""

from __future__ import annotations

from agentbook.crashlab.tutorial import fence
from agentbook.crashlab.tutorial.questions import quiz

__all__ = ["fence", "quiz"]
