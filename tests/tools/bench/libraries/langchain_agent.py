"""LangChain's `create_agent`, with `ainvoke`, AsyncSqliteSaver and durability="sync"."""

import aiosqlite
import work
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver


class Scripted(BaseChatModel):
    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, *args, **options):
        return self

    def _generate(self, messages, *args, **options):
        page = work.next_page(len(messages))
        if page is None:
            reply = AIMessage(work.ANSWER)
        else:
            reply = AIMessage("", tool_calls=[{"name": "read", "args": {"page": page}, "id": f"c{page}"}])
        return ChatResult(generations=[ChatGeneration(message=reply)])

    async def _agenerate(self, messages, *args, **options):
        return self._generate(messages)  # The default would switch to a thread.


async def read(page: int) -> str:
    """Read a page."""
    return work.read(page)


def config(run_id):
    return {"configurable": {"thread_id": run_id}, "recursion_limit": 100_000}


class Peer:
    def __init__(self, home, address):
        self.path = f"{home}/langchain.sqlite"

    async def connect(self):
        self.database = await aiosqlite.connect(self.path)
        self.reader = create_agent(Scripted(), [read], checkpointer=AsyncSqliteSaver(self.database))

    async def answer(self, run_id):
        state = await self.reader.ainvoke({"messages": [work.prompt()]}, config(run_id), durability="sync")
        return state["messages"][-1].content

    async def close(self):
        await self.database.close()
