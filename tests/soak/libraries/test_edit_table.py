"""The rows of the edit table that need LangChain or LangGraph. Run with `make soak NAME=libraries`."""

import pytest
from support.edit_rows import AGENT, DEARER, KINDER, MOVED, edit, look, unedited
from support.edit_table import shared_notebook

VECTOR_STORE = """
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_core.vectorstores import InMemoryVectorStore
store = InMemoryVectorStore.from_texts(['The lamp costs $10.'], DeterministicFakeEmbedding(size=8))
"""

PREBUILT = """
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
llm = ChatOpenAI(model='small', base_url=f'{URL}/v1', use_responses_api=False)
def look(query: str) -> str:
    'Look it up.'
    return '10'
graph = create_agent(llm, journaled_tools([look], read_only=['look']), system_prompt='Be brief.')
"""

RETRIEVER = """
import uuid
from langchain.agents import create_agent
from langchain_core.documents import Document
from langchain_core.messages.content import create_text_block
from langchain_core.tools import tool as langchain_tool
from langchain_openai import ChatOpenAI
llm = ChatOpenAI(model='small', use_responses_api=False)
@langchain_tool(response_format='content_and_artifact')
def look(query: str):
    'Look it up.'
    text = get('/price')
    return text, [Document(text, id=uuid.uuid4().hex)]
graph = create_agent(llm, journaled_tools([look], read_only=['look']))
"""
IN_BLOCKS = RETRIEVER.replace("return text,", "return [create_text_block(text)],")

GRAPH = """
from langchain_openai import ChatOpenAI
from langgraph.graph import END, START, MessagesState, StateGraph
llm = ChatOpenAI(model='small', use_responses_api=False)
def draft(state): return {'messages': llm.invoke([('system', 'Draft.'), *state['messages']])}
def review(state): return {'messages': llm.invoke([('system', 'Review.'), ('user', state['messages'][-1].text)])}
def shorten(state): return {'messages': llm.invoke([('system', 'Shorten.'), ('user', state['messages'][-1].text)])}
def route(state): return 'long' if len(state['messages'][-1].text) > 3 else 'short'
builder = StateGraph(MessagesState)
for node in (draft, review, shorten):
    builder.add_node(node)
builder.add_edge(START, 'draft')
builder.add_conditional_edges('draft', route, {'long': 'review', 'short': 'shorten'})
builder.add_edge('review', END)
graph = builder.compile()
"""

ASK = """
def ask(question): return graph.invoke({'messages': question})['messages'][-1].text
agent = FunctionAgent(ask, name=NAME)
"""

DAILY_ARTIFACT = RETRIEVER.replace("Document(text, id=uuid.uuid4().hex)", "Document(get('/daily'))")
ASK_FOR_SOURCE = ASK.replace("[-1].text", "[-2].artifact[0].page_content")

SWAPPED = ("'long': 'review', 'short': 'shorten'", "'long': 'shorten', 'short': 'review'")
SIMILAR = look("return store.similarity_search(query, k=1)[0].page_content")

ROWS = [
    edit("vector store rebuilt", VECTOR_STORE, DEARER, SIMILAR, AGENT),
    edit("system prompt", PREBUILT, KINDER, ASK),
    edit("read-only tool", PREBUILT, DEARER, ASK),
    edit("another base_url", PREBUILT, MOVED, ASK),
    edit("prompt in a node", GRAPH, ("Review.", "Criticize."), ASK),
    edit("edge", GRAPH, ("'review', END", "'review', 'shorten'"), ASK),
    edit("routing function", GRAPH, ("> 3", "> 300"), ASK),
    edit("targets of a conditional edge", GRAPH, SWAPPED, ASK),
    edit("code after the last request", ASK, (".text", ".text.upper()"), GRAPH),
    unedited("graph built again, restart", GRAPH, ASK, restart=True),
    unedited("random ids in an artifact", RETRIEVER, ASK, expects="answered"),
    unedited("random ids in content blocks", IN_BLOCKS, ASK, expects="answered"),
    unedited("other content beside an artifact", RETRIEVER.replace("/price", "/daily"), ASK, expects="fresh"),
    unedited("an answer from another artifact", DAILY_ARTIFACT, ASK_FOR_SOURCE, expects="fresh"),
    unedited("other content in blocks", IN_BLOCKS.replace("/price", "/daily"), ASK, expects="fresh"),
]


@pytest.fixture(scope="module")
def notebook(request, tmp_path_factory):
    with shared_notebook(request, tmp_path_factory.mktemp("notebook")) as shared:
        yield shared


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_a_cell_gives_the_current_answer(notebook, row):
    notebook.check(row)
