"""No view breaks a word or a number, or cuts off a table, under JupyterLab's own styles."""

from __future__ import annotations

from playwright.sync_api import expect
from support.page_layout import broken_words, out_of_reach
from support.views_stories import killed_in_the_unsafe_tool

from agentbook.views.timeline.run_timeline import build

AGENTS = '''
import pandas as pd
from IPython.display import HTML
from pydantic import BaseModel
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected
import agentbook
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, tool, workflow
%load_ext agentbook
book = %agentbook up --durability process

DIGEST = "9f86d081884c7d659a2feaa0c55ad015" * 3
TABLE = """| Month | Mean rain (mm) | Rainy days | Mean high | Mean low | Mean wind | Wettest day | Comment |
|:--|--:|--:|--:|--:|--:|--:|:--|
| November | {} | 17.8 | 11.0 | 4.7 | 3.5 | 2015-11-14 | Atmospheric rivers arrive from the Pacific |

```sql
SELECT strftime('%m', date) AS month, SUM(precipitation) / 4 AS millimetres FROM observations GROUP BY month
```"""


@tool(state_only=True)
def summarize_observations(station_identifier: str, checksum: str) -> str:
    """Summarize the observations."""
    ToolCall.state["monthly_precipitation"] = pd.DataFrame({"precipitation": [160.6], "temperature_maximum": [11.0]})
    return f"1,461 observations, {checksum}"


def analyst(mm):
    call = ToolCall("summarize_observations", {"station_identifier": "Seattle-Tacoma", "checksum": DIGEST})
    replies = [ModelReply(tool_calls=[call], usage={"input_tokens": 1234567, "output_tokens": 22452}), TABLE.format(mm)]
    return Agent("climatologist", model=ScriptedModel(replies), tools=[summarize_observations])


class Refund(BaseModel):
    cents: int
    reason: str
    approved_by_supervisor: bool
    reimbursement_method: str
    exchange_rate: float
    receipt: str


@workflow()
async def reimburse(run, complaint):
    cents = await run.step("calculate_reimbursement", lambda: 1234590, replay="safe")
    fields = {"approved_by_supervisor": True, "reimbursement_method": "international transfer", "receipt": DIGEST}
    return Refund(cents=cents, reason="Uncharacteristically late delivery", exchange_rate=1.08345, **fields)


first, second = [book.start(analyst(mm), "Which months are the wettest?") for mm in (160.6, 155.7)]
first.wait(), second.wait()
COMPLAINTS = ["My noise-cancelling headphones disintegrated immediately", DIGEST]
cases = [Case(inputs=text, expected_output="Reimbursement of 12,345.90") for text in COMPLAINTS]
'''
VIEWS = {
    "comparison": "agentbook.compare(first, second)",
    "chat": "first.chat",
    "timeline": "second.timeline",
    "takeover": "display(HTML(filename='takeover.html'))",
    "calls": "first.calls()",
    "request": "second.calls()[-1].request",
    "costs": "first.costs()",
    "state": "first.state",
    "batch": "table = book.map(reimburse, COMPLAINTS, name='reimbursements')",
    "evaluation": "book.evaluate(analyst(1), Dataset(name='d', cases=cases, evaluators=[EqualsExpected()]), name='e')",
    "runs": "book.runs()",
    "dashboard": "display(book)",
}


def three_processes() -> str:
    story = killed_in_the_unsafe_tool()
    story.commit()
    story.turn(2).claim("kernel 4200", "c3d4")
    story.model(0)
    story.result(story.intent(1, "plot_customer_orders", value={"customer_identifier": 43, "dollars": 1234.56}))
    return build(story.records).to_html()


def test_no_view_breaks_a_word_and_the_calls_of_a_timeline_keep_their_room(lab, open_cells, shoot):
    (lab.notebooks / "takeover.html").write_text(three_processes(), "utf-8")
    page = open_cells(*VIEWS.values())
    page.page.set_viewport_size({"width": 1400, "height": 950})
    page.run_all()
    page.await_all()
    outputs = {name: page.cell(cell).last.locator(".jp-OutputArea") for name, cell in VIEWS.items()}
    for name in ("batch", "evaluation", "dashboard"):
        expect(outputs[name].locator("button.ab-run").first).to_be_visible()
    page.page.locator(".jp-OutputArea details").evaluate_all("(all) => all.forEach((each) => (each.open = true))")

    flaws = []
    for width in (920, 700, 420):
        page.page.locator(".jp-OutputArea-output > *").evaluate_all(
            "(views, width) => views.forEach((view) => (view.style.width = `${width}px`))", width
        )
        for name, output in outputs.items():
            shoot(output, f"layout-{name}-{width}")
            flaws += [f"{name} at {width}: {flaw}" for flaw in broken_words(output) + out_of_reach(output)]
        cells = outputs["takeover"].locator("td.ab-subject")
        calls = cells.evaluate_all("(cells) => cells.map((cell) => cell.offsetWidth)")
        if min(calls) < 0.3 * width or calls[-1] < width / 2:
            flaws.append(f"the calls at {width} have the widths {calls}")
    assert not flaws, "\n".join(flaws)
