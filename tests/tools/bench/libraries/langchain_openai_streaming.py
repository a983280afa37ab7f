"""LangChain's synchronous agent with OpenAI's client, streaming. The environment has the stand-in's address."""

import work
from langchain_openai import ChatOpenAI
from libraries import langchain_agent_sync


class Peer(langchain_agent_sync.Peer):
    def model(self):
        return ChatOpenAI(model=work.OPENAI_MODEL, use_responses_api=True, streaming=True)
