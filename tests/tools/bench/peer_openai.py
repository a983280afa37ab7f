"""agentbook's `Agent` with OpenAI's client. The environment has the stand-in's address."""

import peer_agent
import work

from agentbook import Agent


class Peer(peer_agent.Peer):
    reader = Agent("reader", model=f"openai:{work.OPENAI_MODEL}", tools=[peer_agent.read], max_iterations=1000)
