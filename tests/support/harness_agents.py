"""An agent with the harness's planning, skills, compaction and a sub-agent, whose model follows a script.

Requests and effects are logged in a file, so that other processes count too. The summarizer never repeats its words.
"""

import json
import re
import uuid
from pathlib import Path

from pydantic_ai import Agent, ModelResponse, RequestUsage, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import CompactionThreshold, LocalWorkspace
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai_harness.compaction import SummarizingCompaction
from pydantic_ai_harness.planning import Planning
from pydantic_ai_harness.skills import Skills
from pydantic_ai_harness.sub_agents import SubAgent, SubAgents

SKILL = "---\nname: refunds\ndescription: How to refund an order.\n---\nRefund in full.\n"
STEPS = {
    "plan": ("write_plan", {"items": [{"content": "Check the order"}, {"content": "Refund it"}]}),
    "prefixed": ("my_write_plan", {"items": [{"content": "Apologize"}]}),
    "replan": ("write_plan", {"items": [{"content": "Apologize"}]}),
    "add": ("add_task", {"content": "Tell the customer"}),
    "read": ("read_plan", {}),
    "finish": ("update_task_status", {"status": "completed"}),
    "skill": ("load_capability", {"id": "refunds"}),
    "list": ("list_skills", {}),
    "load": ("load_skill", {"name": "refunds"}),
    "file": ("read_skill_file", {"skill": "refunds", "path": "SKILL.md"}),
    "compact": ("compact_context", {}),
    "delegate": ("delegate_task", {"agent_name": "cashier", "task": "Refund order 42."}),
    "self": ("delegate_task", {"agent_name": "self", "task": "Greet."}),
    "write": ("write_file", {"path": "note.txt", "content": "Hello."}),
    "dump": ("dump", {}),
}


def dump() -> str:
    """Return a text that fills the context."""
    return "order " * 3000


class Office:
    """Builds the agents. `folder` holds their log and their skill."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        skill = folder / "skills" / "refunds"
        skill.mkdir(parents=True, exist_ok=True)
        (skill / "SKILL.md").write_text(SKILL, encoding="utf-8")
        (folder / "log").touch()

    def note(self, what: str) -> None:
        with (self.folder / "log").open("a", encoding="utf-8") as log:
            print(what, file=log)

    def count(self, what: str) -> int:
        return (self.folder / "log").read_text(encoding="utf-8").split().count(what)

    def model(self, name, reply):
        def respond(messages, info):
            self.note(name)
            return ModelResponse(reply(messages, info), usage=RequestUsage(input_tokens=100, output_tokens=10))

        async def stream(messages, info):
            for index, part in enumerate(respond(messages, info).parts):
                if isinstance(part, TextPart):
                    yield part.content
                else:
                    yield {index: DeltaToolCall(part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id)}

        return FunctionModel(respond, stream_function=stream, model_name=name)

    def cashier(self, *, approve=False, **options):
        def refund(order: int) -> str:
            """Refund an order."""
            self.note("refund")
            return "refunded"

        def reply(messages, info):
            if len(messages) == 1:
                return [ToolCallPart("refund", {"order": 42})]
            return [TextPart(f"The bank says: {messages[-1].parts[0].content}")]

        return Agent(
            self.model("cashier", reply), name="cashier", tools=[Tool(refund, requires_approval=approve)], **options
        )

    def summarizing(self, kind=SummarizingCompaction):
        model = self.model("summary", lambda *_: [TextPart(f"They have talked (wording {uuid.uuid4().hex[:4]}).")])
        return kind(model=model, keep_messages=2)

    def everything(self):
        return [
            LocalWorkspace(self.folder),
            Planning(),
            Skills("skills", read_files=True),
            CompactionThreshold(tokens=3000),
            self.summarizing(),
            SubAgents(agents=[SubAgent(self.cashier())]),
        ]

    def manager(self, script: str, capabilities=None, dump=dump):
        """Return an agent that makes the `STEPS` of a script, such as ``plan read+add``. Its answer is a result."""
        rounds = script.split()

        def reply(messages, info):
            parts = [part for message in messages for part in message.parts]
            if any(part.part_kind == "user-prompt" and part.content == "Greet." for part in parts):
                return [TextPart("Hello.")]
            results = [part for part in parts if part.part_kind == "tool-return"]
            if not info.function_tools:
                return [TextPart("They have talked.")]
            # A summary removes the earlier messages, so the id of a call holds its round.
            done = int(results[-1].tool_call_id.split("-")[1]) + 1 if results else 0
            if done == len(rounds):
                return [TextPart(str(results[-1].content))]
            calls = []
            for position, step in enumerate(rounds[done].split("+")):
                name, arguments = STEPS[step]
                if step == "finish":
                    arguments = {**arguments, "task_id": re.findall(r"\[(\w{8})\]", str(results[-1].content))[0]}
                calls.append(ToolCallPart(name, arguments, f"call-{done}-{position}"))
            return calls

        agent = Agent(self.model("manager", reply), name="manager", capabilities=capabilities or self.everything())
        agent.tool_plain(metadata={"agentbook": {"read_only": True}})(dump)
        return agent
