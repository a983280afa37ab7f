"""LangChain's `create_agent`, with `invoke` in asyncio's thread pool, SqliteSaver and durability="sync"."""

import asyncio
import sqlite3

import work
from langchain.agents import create_agent
from langgraph.checkpoint.sqlite import SqliteSaver
from libraries.langchain_agent import Scripted, config


class Peer:
    def __init__(self, home, address):
        self.path = f"{home}/langchain.sqlite"

    def model(self):
        return Scripted()

    async def connect(self):
        self.database = sqlite3.connect(self.path, check_same_thread=False)
        self.reader = create_agent(self.model(), [work.read], checkpointer=SqliteSaver(self.database))

    async def answer(self, run_id):
        request = {"messages": [work.prompt()]}
        state = await asyncio.to_thread(self.reader.invoke, request, config(run_id), durability="sync")
        return state["messages"][-1].text

    async def close(self):
        self.database.close()
