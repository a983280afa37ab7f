"""Writes `notebooks/01_data_analyst.jsonl`: run `make recordings` when the Python tool's requests change.

The replies are scripted. Their code is executed, and its results are recorded in the requests.
"""

from __future__ import annotations

from pathlib import Path

import pandas as pd

import agentbook
from agentbook import Agent, ModelReply, ModelRequest, ToolCall, crashlab, python_tool

NOTEBOOKS = Path(__file__).parents[2] / "notebooks"
QUESTION = "Do penguins with longer bills have deeper bills?"

OVERALL = """\
measured = penguins.dropna(subset=["bill_length_mm", "bill_depth_mm"])
r = measured.bill_length_mm.corr(measured.bill_depth_mm)
print(f"{len(measured)} of {len(penguins)} penguins, r = {r:.2f}")"""

GROUPED = """\
import matplotlib.pyplot as plt
import pandas as pd

fig, ax = plt.subplots(figsize=(7, 3), layout="tight")
rows = []
for name, group in measured.groupby("{column}"):
    length, depth = group.bill_length_mm, group.bill_depth_mm
    ax.scatter(length, depth, s=12, label=name)
    rows.append((name, len(group), round(length.corr(depth), 2)))
ax.set(xlabel="Bill length (mm)", ylabel="Bill depth (mm)")
ax.legend(loc="upper left", bbox_to_anchor=(1, 1))

groups = pd.DataFrame(rows, columns=["{column}", "penguins", "r"])
groups"""

OVERALL_ANSWER = "**No.** Among the 342 measured penguins, longer bills tend to be slightly shallower (r = -0.24)."
GROUPED_ANSWERS = {
    "species": (
        "**Yes, within each species:** r is 0.39 for Adelie, 0.65 for Chinstrap and 0.64 for Gentoo. "
        "Only the mixture of species has a negative correlation (r = -0.24)."
    ),
    "island": (
        "**It depends on the island:** r is 0.36 on Dream and 0.25 on Torgersen, but -0.44 on Biscoe. "
        "An island can have several species, so check those too."
    ),
}


class Script:
    """A model that is recorded, which a `ScriptedModel` is not."""

    name = "script"

    def __init__(self, *replies: ModelReply) -> None:
        self._replies = replies

    async def respond(self, request: ModelRequest) -> ModelReply:
        return self._replies[request.replies]


def python(code: str, reasoning: str) -> ModelReply:
    return ModelReply(tool_calls=[ToolCall("python", {"code": code})], reasoning=reasoning)


def main() -> None:
    tools = [python_tool(penguins=pd.read_csv(NOTEBOOKS / "penguins.csv"), approve=False)]
    overall = python(OVERALL, "I will drop the rows without measurements, and correlate length with depth.")
    agents = [Agent("overall", model=Script(overall, ModelReply(text=OVERALL_ANSWER)), tools=tools)]
    for column, answer in GROUPED_ANSWERS.items():
        grouped = python(GROUPED.format(column=column), f"The overall trend is negative, but each {column} may differ.")
        model = Script(overall, grouped, ModelReply(text=answer))
        agents.append(Agent(column, model=model, tools=tools, instructions=f"Check each {column}, and draw a chart."))

    recording = NOTEBOOKS / "01_data_analyst.jsonl"
    recording.unlink(missing_ok=True)
    agentbook.record(recording)
    with crashlab.empty_book() as book:
        for agent in agents:
            book.start(agent, QUESTION, run_id=agent.name).wait()


if __name__ == "__main__":
    main()
