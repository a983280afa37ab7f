"""The edits that a user makes above a finished ``%%turn`` cell, and the actions that are no edit.

`edit_table.py` runs each row, and defines the names that the cells use, such as ``get`` and ``save``.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from textwrap import indent
from typing import Literal

Expectation = Literal[
    "fresh", "kept", "cached", "unread", "told", "same", "in doubt", "old reads", "varies", "asks", "answered"
]
"""What the cell does when it is executed again. It never repeats an effect.

``fresh``: it gives the answer of a new run.
``cached``, ``unread``: it gives the recorded answer and names the tool. ``--reread`` gives the new answer.
``kept``: the same, once it has asked and the user has kept the answer.
``told``: the tool is not declared read-only. Unless the answer is fresh, the cell says so.
``same``: it gives the recorded answer, and pays nothing.
``in doubt``: the same, once it has asked and the user has kept the answer.
``old reads``: it gives a new answer with the recorded results of a cached read, which an effect has changed since.
``varies``: a read or request differs each time. The cell pays, and says what to look for.
``asks``: the model wants a new effect, which waits for an approval.
``answered``: a tool has asked the user, who is not asked again.
"""


@dataclass(frozen=True)
class Row:
    """One edit.

    Attributes:
        before: the cells above the ``%%turn`` cell, which define ``agent``.
        after: the cells that the user runs before executing that cell again, in a new kernel if `restart` is set.
    """

    name: str
    before: tuple[str, ...]
    after: tuple[str, ...]
    expects: Expectation = "fresh"
    restart: bool = False
    message: str = "Tell me about the lamp."


def then(name: str, before: list[str], *after: str, **options) -> Row:
    return Row(name, tuple(before), after, **options)


def edit(name: str, cell: str, change: tuple[str, str], *below: str, run_all: bool = False, **options) -> Row:
    """Replace a text in the first cell and run it. With `run_all` or a restart, run the cells below it too."""
    assert change[0] in cell, name
    rerun = below if run_all or options.get("restart") else ()
    return Row(name, (cell, *below), (cell.replace(*change), *rerun), **options)


def unedited(name: str, *cells: str, expects: Expectation = "same", **options) -> Row:
    """Run all cells again."""
    return Row(name, cells, cells, expects, **options)


def group(name: str, *rows: Row) -> list[Row]:
    return [replace(row, name=f"{name}: {row.name}") for row in rows]


def look(body: str, declared: str = "read_only=True") -> str:
    return f"@tool({declared})\ndef look(query: str) -> str:\n    'Look it up.'\n{indent(body, '    ')}"


def effect(name: str, body: str = "") -> str:
    return (
        f"@tool(replay='unsafe')\ndef {name}(order: int) -> str:\n    'Do it.'\n    {body}\n    return get('/effect')"
    )


def agent(options: str = "", *, tools: str = "look", model: str = "MODEL") -> str:
    return f"agent = Agent(NAME, model={model}, tools=[{tools}], {options})"


def save(path: str, text: str) -> str:
    return f"save({path!r}, {text!r})"


AGENT = agent()
CACHED = "read_only=True, cache=True"
DEARER = ("10", "12")
KINDER = ("brief", "kind")
MOVED = ("{URL}", "{OTHER_URL}")
PRICE = "def price(): return 10\n"
NEW_PRICE = "def price(): return 12\n"
LOOK_TEN = look("return '10'")
LOOK_PRICE = look("return str(price())")


def edited_module(name: str, module: str, text: str, *cells: str) -> Row:
    """Change a module's file, restart the kernel and run all cells."""
    return edit(name, save(f"{module}.py", text), DEARER, *cells, AGENT, restart=True)


CODE = group(
    "code",
    edit("body of a tool", look("return str(max([10, 20]))"), ("max", "sum"), AGENT, run_all=True),
    edit("docstring of a tool", LOOK_TEN, ("Look it up.", "Find a price."), AGENT, run_all=True),
    edit("helper in another cell", PRICE, DEARER, LOOK_PRICE, AGENT),
    edit(
        "helper of a helper, restart",
        "def tax(): return 10\ndef price(): return 50 + tax()",
        DEARER,
        LOOK_PRICE,
        AGENT,
        restart=True,
    ),
    edited_module("helper in a module, restart", "shop_b", PRICE, "from shop_b import price", LOOK_PRICE),
    edited_module(
        "constant in a module, restart",
        "shop_c",
        "rate = 10\ndef price(): return rate\n",
        "import shop_c",
        look("return str(shop_c.price())"),
    ),
    edited_module(
        "import inside the tool, restart", "shop_d", PRICE, look("from shop_d import price\nreturn str(price())")
    ),
    edit("constant", "TOP_K = 2", ("2", "3"), look("return str([1, 2, 3, 4][:TOP_K])"), AGENT),
    edit("closure", "def make(rate): return lambda: 3 * rate\nprice = make(10)", DEARER, LOOK_PRICE, AGENT),
    edit("default argument", "def price(amount=10): return amount", DEARER, LOOK_PRICE, AGENT),
    edit("class attribute", "class Shop:\n    vat = 10", DEARER, look("return str(Shop.vat)"), AGENT),
    edit(
        "method of a class",
        "class Shop:\n    def price(self): return 10\nshop = Shop()",
        DEARER,
        look("return str(shop.price())"),
        AGENT,
    ),
    then(
        "field of a config dataclass",
        [
            "from dataclasses import dataclass\n@dataclass\nclass Config:\n    top_k: int = 2\nconfig = Config()",
            look("return str(config.top_k)"),
            AGENT,
        ],
        "config.top_k = 5",
    ),
    then("entry of a config dict", ["config = {'k': 2}", look("return str(config['k'])"), AGENT], "config['k'] = 5"),
    edit(
        "regular expression",
        "import re\nPATTERN = re.compile('[0-9]')",
        ("]", "]+"),
        look("return str(PATTERN.findall('order 42'))"),
        AGENT,
    ),
    edit("lambda in a dict", "OPS = {'price': lambda: 10}", DEARER, look("return str(OPS['price']())"), AGENT),
    edit("helper with lru_cache", f"from functools import lru_cache\n@lru_cache\n{PRICE}", DEARER, LOOK_PRICE, AGENT),
    edit(
        "constant named SORT_KEY",
        "SORT_KEY = 'price'",
        ("price", "stars"),
        look("return str(max([{'price': 1, 'stars': 5}, {'price': 9, 'stars': 1}], key=lambda row: row[SORT_KEY]))"),
        AGENT,
    ),
    edit("list named headers", "headers = ['name']", ("]", ", 'price']"), look("return ','.join(headers)"), AGENT),
)

AUTORELOAD = then(
    "code: helper in a module, autoreload",
    [
        save("shop_a.py", PRICE),
        "%load_ext autoreload\n%autoreload 2\nimport shop_a",
        look("return str(shop_a.price())"),
        AGENT,
    ],
    save("shop_a.py", NEW_PRICE),
)

SMALL = "import pandas as pd\ndf = pd.DataFrame({'city': ['Oslo', 'Rome', 'rome'], 'amount': [1.0, 2.0, None]})"
BIG = """
import numpy as np, pandas as pd
rng = np.random.default_rng(0)
n = 200_000
df = pd.DataFrame({f'x{i}': rng.random(n) for i in range(8)})
df['amount'] = rng.integers(1, 100, n).astype(float)
df['city'] = rng.choice(['Oslo', 'Rome'], n)
df['name'] = [f'customer {i}' for i in range(n)]
df.loc[4711, 'amount'] = 9e6
df.loc[[17, 90_001, 150_003], 'city'] = 'rome'
"""
CLEAN = "df.loc[0, 'amount'] = 5"
TOTALS = look("return df.groupby('city')['amount'].sum().to_json()")
ANALYST = agent(tools="python_tool(df=df, approve=False)")
INDEX = """
class Index:
    def __init__(self): self.docs = []
    def add(self, doc): self.docs.append(doc)
    def search(self, query): return [doc for doc in self.docs if query in doc]
index = Index()
index.add('The lamp costs $10.')
"""
ESTIMATOR = """
import numpy as np
class Ridge:
    def __init__(self, alpha): self.alpha = alpha
    def fit(self, x, y):
        self.coef_ = np.dot(x, y) / (np.dot(x, x) + self.alpha)
        return self
    def predict(self, x): return self.coef_ * x
"""
SQLITE = "import sqlite3\ndb = sqlite3.connect(':memory:', check_same_thread=False)\n"
STATEFUL = """
@tool(state_only=True)
def look(query: str, *, call: ToolCall) -> str:
    'Look it up.'
    call.state['total'] = float(df.amount.sum())
    return str(call.state['total'])
"""

VARIABLES = group(
    "variable",
    then("one more document", ["docs = ['a lamp']", look("return str(docs)"), AGENT], "docs.append('a red lamp')"),
    then("small table, one cell", [SMALL, TOTALS, AGENT], CLEAN),
    then("large table, filtered", [BIG, TOTALS, AGENT], "df = df[df.amount < 1000]"),
    then("large table, outlier corrected", [BIG, TOTALS, AGENT], "df.loc[4711, 'amount'] = 90"),
    then("large table, three spellings fixed", [BIG, TOTALS, AGENT], "df['city'] = df['city'].str.title()"),
    then(
        "array, one weight",
        ["import numpy as np\nweights = np.ones(100)", look("return str(weights.sum())"), AGENT],
        "weights[3] = 0",
    ),
    edit(
        "embedding matrix rebuilt",
        "import numpy as np\nindex = np.random.default_rng(1).random((2000, 384))",
        ("rng(1)", "rng(2)"),
        look("return str(index[:, 0].argmax())"),
        AGENT,
    ),
    edit("own index class, rebuilt", INDEX, DEARER, look("return str(index.search(query))"), AGENT),
    then(
        "estimator fitted again",
        [ESTIMATOR, "model = Ridge(10).fit([1, 2], [2, 4])", look("return str(model.predict(5))"), AGENT],
        "model = Ridge(0.1).fit([1, 2], [2, 4])",
    ),
    then(
        "SQLite table in memory",
        [
            SQLITE + "db.execute('create table t as select 10 as price')",
            look("return str(db.execute('select price from t').fetchall())"),
            AGENT,
        ],
        "db.execute('update t set price = 12')",
    ),
    edit(
        "stock that another tool could change",
        "stock = {'lamp': 10}",
        DEARER,
        effect("sell", "stock['lamp'] -= 1"),
        look("return str(stock[query])"),
        AGENT,
    ),
    then("table of a slow read", [SMALL, look("time.sleep(1.5)\nreturn df.to_json()"), AGENT], CLEAN),
    then("table of a cached read", [SMALL, look("return df.to_json()", CACHED), AGENT], CLEAN, expects="cached"),
    then("table of a safe tool", [SMALL, look("return df.to_json()", "replay='safe'"), AGENT], CLEAN, expects="told"),
    then("table of a tool that uses call.state", [SMALL, STATEFUL, AGENT], CLEAN),
    then("table of the Python tool", [SMALL, ANALYST], CLEAN, ANALYST),
)

MCP_SERVER = """
from mcp.server import MCPServer
from mcp.types import ToolAnnotations
server = MCPServer('shop')
@server.tool(annotations=ToolAnnotations(read_only_hint=True))
def look(query: str) -> str:
    'Look it up.'
    return 'costs 10'
server.run()
"""

OUTSIDE = group(
    "outside",
    edit("environment variable", "os.environ['PRICE'] = '10'", DEARER, look("return os.environ['PRICE']"), AGENT),
    edit(
        "CSV that a tool reads",
        save("p.csv", "price\n10\n"),
        DEARER,
        "import pandas as pd",
        look("return pd.read_csv('p.csv').to_json()"),
        AGENT,
    ),
    edit(
        "CSV that a cell reads, restart",
        save("q.csv", "price\n10\n"),
        DEARER,
        "import pandas as pd\ndf = pd.read_csv('q.csv')",
        look("return df.to_json()"),
        AGENT,
        restart=True,
    ),
    then(
        "SQLite file",
        [
            "import sqlite3\nwith sqlite3.connect('s.db') as db: db.execute('create table t as select 10 as price')",
            look("return str(sqlite3.connect('s.db').execute('select price from t').fetchall())"),
            AGENT,
        ],
        "with sqlite3.connect('s.db') as db: db.execute('update t set price = 12')",
    ),
    edit(
        "prompt file that a cell reads",
        save("a.md", "Be brief."),
        KINDER,
        LOOK_TEN,
        agent("instructions=open('a.md').read()"),
        run_all=True,
    ),
    then("web service corrected", [look("return get('/daily')"), AGENT]),
    then("missing file added", [look("return open('late.txt').read()"), AGENT], save("late.txt", "10")),
    edit(
        "CSV that the Python tool reads",
        save("t.csv", "10"),
        DEARER,
        "path = os.path.abspath('t.csv')",
        agent(tools="python_tool(approve=False)"),
        message="Run: open(r'{path}').read()",
        expects="unread",
    ),
    edit(
        "code of an MCP server, restart",
        save("mcp_shop.py", MCP_SERVER),
        DEARER,
        "import sys",
        agent(tools="*mcp_tools([sys.executable, 'mcp_shop.py'], timeout=DEADLINE)"),
        restart=True,
    ),
)

SERVED_MODEL = """
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
model = OpenAIChatModel('small', provider=OpenAIProvider(base_url=f'{URL}/v1'))
"""
OUTPUT = "from pydantic import BaseModel, field_validator\nclass Out(BaseModel):\n    summary: str\n"
VALIDATOR = "    @field_validator('summary')\n    def tidy(cls, text): return text.lower()"
TYPED = agent("output=Out", tools="")
DELEGATING = agent(tools="sub_agent('ask', 'Ask the expert.', expert)")

AGENTS = group(
    "agent",
    edit("instructions", agent("instructions='Be brief.'", tools=""), KINDER),
    edit("variable in the message", "item = 'lamp'", ("lamp", "desk"), LOOK_TEN, AGENT, message="Describe {item}."),
    edit("name of the model", agent(tools="", model="'openai-chat:small'"), ("small", "large")),
    edit("temperature", agent(tools="", model="ProviderModel(MODEL, settings={'temperature': 0})"), (": 0", ": 1")),
    edit("another base_url", SERVED_MODEL, MOVED, agent(tools="", model="model"), run_all=True),
    edit("output type, one more field", OUTPUT, ("str\n", "str\n    price: int\n"), TYPED, run_all=True),
    edit("validator of the output type", OUTPUT + VALIDATOR, ("lower", "upper"), TYPED, run_all=True),
    edit(
        "instructions of a sub-agent",
        "expert = Agent('expert', model=MODEL, instructions='Be brief.')",
        KINDER,
        DELEGATING,
        run_all=True,
    ),
    edit(
        "helper of a sub-agent's tool",
        PRICE,
        DEARER,
        LOOK_PRICE,
        "expert = Agent('expert', model=MODEL, tools=[look])",
        DELEGATING,
    ),
)

PYDANTIC = "import pydantic_ai\nagent = pydantic_ai.Agent(MODEL, name=NAME)\n"
PYDANTIC_READ = """
@agent.tool_plain(metadata={'agentbook': {'read_only': True}})
def look(query: str) -> str: return '10'
"""
PYDANTIC_SEARCH = """
@agent.tool_plain(metadata={'agentbook': {'read_only': True, 'cache': True}})
def look(query: str) -> str: return get('/search')
"""
WITH_DEPS = """
import pydantic_ai
from dataclasses import dataclass
@dataclass
class Deps:
    customer: str
inner = pydantic_ai.Agent(MODEL, name=NAME, deps_type=Deps)
@inner.tool(metadata={'agentbook': {'read_only': True}})
def look(ctx: pydantic_ai.RunContext[Deps], query: str) -> str: return ctx.deps.customer
agent = agentbook.PydanticAgent(inner, deps=Deps('first'))
"""


def with_instructions(expression: str) -> str:
    return f"{PYDANTIC}@agent.instructions\ndef instruct(): return {expression}"


PYDANTIC_AI = group(
    "Pydantic AI",
    edit("read-only tool", PYDANTIC + PYDANTIC_READ, DEARER),
    edit(
        "tool without a declaration",
        PYDANTIC + "@agent.tool_plain\ndef look(query: str) -> str: return '10'",
        DEARER,
        expects="told",
    ),
    edit("another base_url", SERVED_MODEL, MOVED, PYDANTIC.replace("MODEL", "model"), run_all=True),
    edit("dynamic instructions", with_instructions("'Be brief.'"), KINDER),
    edit("file in dynamic instructions", save("b.md", "Be brief."), KINDER, with_instructions("open('b.md').read()")),
    edit(
        "output validator",
        PYDANTIC + "@agent.output_validator\ndef tidy(text: str): return text.lower()",
        ("lower", "upper"),
    ),
    edit("deps", WITH_DEPS, ("first", "second")),
)

ASKING = """
@tool(read_only=True)
async def look(query: str, *, call: ToolCall) -> str:
    'Ask.'
    return await call.ask('Which one?')
"""

NO_EDITS = group(
    "no edit",
    then("only the cell itself", [LOOK_TEN, AGENT], expects="same"),
    unedited("restart", LOOK_TEN, AGENT, restart=True),
    unedited("large table built again, restart", BIG, TOTALS, AGENT, restart=True),
    then("comment in a tool", [LOOK_TEN, AGENT], look("# the price\nreturn '10'"), AGENT, expects="same"),
    edit("local variable renamed", look("xs = 10\nreturn str(xs)"), ("xs", "ys"), AGENT, run_all=True, expects="same"),
    then("tool refactored, equal result", [LOOK_TEN, AGENT], look("return str(5 + 5)"), AGENT, expects="same"),
    then("counter in a tool", ["calls = 0", look("global calls\ncalls += 1\nreturn '10'"), AGENT], expects="same"),
    then("log list in a tool", ["seen = []", look("seen.append(query)\nreturn '10'"), AGENT], expects="same"),
    then("cache dict in a tool", ["cache = {}", look("return cache.setdefault(query, '10')"), AGENT], expects="same"),
    unedited(
        "client object built again",
        "client = urllib.request.build_opener()",
        look("return client.open(URL + '/price').read().decode()"),
        AGENT,
    ),
    then("service is down", [look("return get('/fragile')"), AGENT], expects="in doubt"),
    unedited(
        "date in the prompt", "from datetime import date", LOOK_TEN, agent("instructions=f'It is {date(2030, 1, 2)}.'")
    ),
    then("unrelated column added", [SMALL, TOTALS, AGENT], "df['note'] = 'x'", expects="same"),
    unedited("Python tool, restart", SMALL, ANALYST, restart=True),
    unedited("Pydantic AI built again", PYDANTIC + PYDANTIC_READ),
    then(
        "read-only tool that asks the user",
        [ASKING, AGENT],
        "asked.answer(asked.pending()[0].subject, 'red')\nasked.wait(DEADLINE)",
        expects="answered",
    ),
)

CLOCK = "return str(time.time_ns())"
SEARCH = "return get('/search')"

VARYING = group(
    "varying",
    unedited("cached clock", look(CLOCK, CACHED), AGENT),
    then("cached random sample", [BIG, look("return df.sample(3).to_json()", CACHED), AGENT], expects="same"),
    unedited("cached search, restart", look(SEARCH, CACHED), AGENT, restart=True),
    unedited("cached search, Pydantic AI", PYDANTIC + PYDANTIC_SEARCH),
    then("cached search, then --reread", [look(SEARCH, CACHED), AGENT], expects="cached"),
    unedited("undeclared clock", look(CLOCK), AGENT, expects="varies"),
    unedited("undeclared search", look(SEARCH), AGENT, expects="varies"),
    unedited("clock in dynamic instructions", with_instructions("f'It is {time.time_ns()}.'"), expects="varies"),
)

REFUND = effect("refund")
REFUNDING = agent("instructions='Be brief.'", tools="look, refund")
LOADED = f"{SMALL}\n# cleaning\n{SQLITE}df.to_sql('sales', db, index=False)"
SQL_AND_EMAIL = (look("return str(db.execute('select sum(amount) from sales').fetchall())"), effect("email"))
SHOPS = {
    "in-memory": (
        "orders = {'lamp': 'open'}",
        look("return orders[query]"),
        effect("refund", "orders['lamp'] = 'refunded'"),
    ),
    "persistent": (look("return get('/order')"), REFUND),
}


def refunds() -> list[Row]:
    """Return the rows in which the agent's own refund changes what its lookup returns."""
    rows = []
    for shop, cells in SHOPS.items():
        for lookups, message in (("before and after", "Refund the lamp, and check."), ("before", "Refund the lamp.")):
            name = f"{shop} shop, lookup {lookups}"
            before = (*cells, REFUNDING)
            expects = "in doubt" if (shop, lookups) == ("persistent", "before") else "same"
            rows.append(unedited(f"{name}, restart", *before, expects=expects, restart=True, message=message))
            cached = tuple(cell.replace("read_only=True", CACHED) for cell in before)
            edited = (*cached[:-1], REFUNDING.replace(*KINDER))
            rows.append(Row(f"{name}, prompt edited", cached, edited, "old reads", restart=True, message=message))
    return rows


EFFECTS = group(
    "effects",
    edit("helper of a lookup before a refund", PRICE, DEARER, LOOK_PRICE, REFUND, REFUNDING),
    then("table of a lookup before a refund", [SMALL, TOTALS, REFUND, REFUNDING], CLEAN, expects="kept"),
    edit(
        "SQL, an email, table cleaned",
        LOADED,
        ("# cleaning", CLEAN),
        *SQL_AND_EMAIL,
        agent(tools="look, email"),
        run_all=True,
        expects="kept",
    ),
    edit(
        "Python tool, SQL, an email, table cleaned",
        LOADED,
        ("# cleaning", CLEAN),
        *SQL_AND_EMAIL,
        agent(tools="python_tool(df=df, approve=False), look, email"),
        run_all=True,
    ),
    *refunds(),
)

NEW_EFFECTS = group(
    "new effect",
    then(
        "changed read",
        [look("return get('/stock')"), effect("order"), agent(tools="look, order")],
        message="Order it if it is low.",
        expects="asks",
    ),
    unedited(
        "time of day",
        with_instructions("'It is ' + get('/hour')"),
        "@agent.tool_plain\ndef order(order: int) -> str: return get('/effect')",
        message="Order it if it is late.",
        expects="asks",
    ),
)

# Autoreload comes last, because it cannot be unloaded.
ROWS = [*CODE, *VARIABLES, *OUTSIDE, *AGENTS, *PYDANTIC_AI, *NO_EDITS, *VARYING, *EFFECTS, AUTORELOAD]
