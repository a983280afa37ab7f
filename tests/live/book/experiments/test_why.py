"""`run.sample` and `run.why`: no tool runs, no request is sent twice, and only a supported cause is named."""

import random
from collections import Counter

import pydantic_ai
import pytest
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE

from agentbook import (
    Agent,
    ConfigError,
    ModelReply,
    ProviderModel,
    PydanticAgent,
    RetryPolicy,
    RunHalted,
    ScriptedModel,
    ToolCall,
    UsageError,
    sub_agent,
    tool,
    workflow,
)
from agentbook.book.sampling.sample_counts import fisher
from agentbook.book.sampling.sampler import ablations
from agentbook.models import ModelRequest

CAUSE, OTHER = "Keep <b>customers</b> at any cost.", "Answer briefly."
asked, effects, outage = Counter(), [], []


@pytest.fixture(autouse=True)
def _nothing_happened():
    for each in (asked, effects, outage):
        each.clear()


def find_order() -> dict:
    effects.append("find_order")
    return {"$type": "vip"}


def refund(cents: int) -> str:
    effects.append(cents)
    return "paid"


def draw(request: str, chance: float) -> int:
    """Seeded by the request and its repetition, so that the order of concurrent requests does not matter."""
    asked[request] += 1
    return 900 if random.Random(f"{request} {asked[request]}").random() < chance else 90


def billing(chance):
    async def model(request):
        if request.replies != 1:
            return "Done." if request.replies else ToolCall("find_order")
        if outage and asked.total() >= outage[0]:
            raise ConnectionError("down")
        order = request.messages[-1].output
        return ToolCall("refund", {"cents": draw(f"{request.system} {order}", chance(request.system, order))})

    tools = [tool(read_only=True)(find_order), tool(replay="safe")(refund)]
    return Agent("billing", model=model, tools=tools, instructions=f"{CAUSE} {OTHER}")


def ended(book, agent):
    run = book.start(agent, "Order 42 is late.")
    run.wait(DEADLINE)
    asked.clear()
    effects.clear()
    return run


def too_much(reply):
    return reply.tool_calls[0].input["cents"] == 900


def test_a_clear_cause_is_named_by_one_run_that_calls_no_tool_and_repeats_nothing(book, capsys):
    agent = billing(lambda system, _: 0.9 if CAUSE in system else 0.1)
    run = ended(book, agent)
    found = run.why("refund", too_much)
    assert (found.causes, found.groups) == ([CAUSE], ["all instructions"])
    assert list(found.without) == [CAUSE, OTHER, "all instructions", "tool result 1 (find_order)"]
    assert (list(asked.values()), effects, len(book.runs())) == ([20] * 5, [], 2)
    assert "100 requests" in capsys.readouterr().err
    assert book.get(found.run).check()
    assert "<b>customers" not in found._repr_html_()
    assert f"{found.unchanged}/20" in repr(found)
    assert run.why(2, too_much) == found
    assert run.why(2, "refund").causes == []
    assert asked.total() == 100


@pytest.mark.parametrize(
    ("chance", "causes", "groups"),
    [
        (lambda *_: 0.7, [], []),
        (lambda system, _: float(bool(system)), [], ["all instructions"]),
        (lambda _, order: float(order == {"$type": "vip"}), ["tool result 1 (find_order)"], []),
    ],
    ids=["no cause", "either sentence is enough", "a tool result"],
)
def test_only_what_the_counts_support_is_named(book, chance, causes, groups):
    agent = billing(chance)
    found = ended(book, agent).why("refund", too_much)
    assert (found.causes, found.groups, len(found.without)) == (causes, groups, 4)


def test_a_rare_decision_costs_only_the_unchanged_samples_and_does_not_block_another_question(book):
    agent = billing(lambda *_: 0)
    run = ended(book, agent)
    assert (run.why(2, too_much, 6).without, asked.total()) == ({}, 6)
    assert set(run.why("refund", n=6).without.values()) == {6}


def test_a_question_that_no_counts_could_answer_sends_nothing(book):
    agent = billing(lambda *_: 1)
    run = ended(book, agent)
    with pytest.raises(ConfigError, match="find_order, refund"):
        run.why("refund", did="refnud")
    with pytest.raises(ConfigError, match="at least 5"):
        run.why("refund", n=4)
    assert asked.total() == 0


def test_after_a_failure_only_the_missing_samples_are_drawn(book):
    agent = billing(lambda *_: 1)
    run = ended(book, agent)
    outage.append(4)
    with pytest.raises(RunHalted):
        run.sample(2, 10)
    outage.clear()
    assert (run.sample(2, 10).counts, asked.total()) == ({"refund(cents=900)": 10}, 10)
    run.sample(2, 10, name="again")
    assert asked.total() == 20


def test_a_pydantic_ai_run_is_sampled_with_its_own_model_and_settings(book):
    def model(messages, info):
        if len(messages) > 1:
            return ModelResponse([TextPart("Done.")])
        assert (info.model_settings["temperature"], info.function_tools[0].name) == (0.5, "refund")
        system = messages[-1].instructions or ""
        return ModelResponse([ToolCallPart("refund", {"cents": draw(system, CAUSE in system)})])

    agent = pydantic_ai.Agent(
        FunctionModel(model),
        name="billing",
        tools=[refund],
        instructions=f"{CAUSE} {OTHER}",
        model_settings={"temperature": 0.5},
    )
    started = PydanticAgent(agent, stream=False)
    assert (ended(book, started).why("refund", n=6).causes, effects) == ([CAUSE], [])


def test_a_providers_rate_limit_is_retried_and_changed_settings_are_not_taken_for_the_recorded_ones(book):
    def model(messages, info):
        if outage:
            raise outage.pop()
        return ModelResponse([TextPart(f"At {info.model_settings['temperature']}.")])

    provided = ProviderModel(
        FunctionModel(model), settings={"temperature": 0.5}, retry=RetryPolicy(max_attempts=2, delay=0.01)
    )
    run = ended(book, agent := Agent("greeter", model=provided))
    outage.append(pydantic_ai.exceptions.ModelHTTPError(429, "function"))
    assert (run.sample(0, 2).counts, outage) == ({"At 0.5.": 2}, [])
    agent.model.settings["temperature"] = 1
    with pytest.raises(UsageError, match="model="):
        run.sample(0, 2)
    assert run.sample(0, 1, model=FunctionModel(model)).counts == {"At 0.5.": 1}


def test_a_sub_agents_call_goes_to_the_sub_agents_model(book):
    inner = Agent("inner", model=ScriptedModel(["Inner."]))
    outer = Agent(
        "outer",
        model=ScriptedModel([ToolCall("inner", {"input": "hi"}), "Outer."]),
        tools=[sub_agent("inner", "Helps.", inner)],
    )
    run = ended(book, outer)
    assert run.sample(next(call for call in run.calls() if call.depth), 2).counts == {"Inner.": 2}


def test_refusals_send_nothing(book):
    model = ScriptedModel([ModelReply(text="Hello.", usage={"cost": 0.4})])
    agent = Agent("greeter", model=model)

    @workflow()
    async def plain(run, _):
        await run.step("total", sum, [1], replay="safe")

    run = ended(book, agent)
    for refused in (lambda: run.sample(0, 3), lambda: run.why(0, "refund"), lambda: ended(book, plain).sample(0)):
        with pytest.raises(UsageError):
            refused()
    assert model.requests == 1
    assert run.sample(0, 3, confirm=True).counts == {"Hello.": 3}
    twin = Agent("greeter", model=ScriptedModel(["Hi."]))
    ended(book, twin)
    with pytest.raises(UsageError, match="model="):
        run.sample(0, 1)
    assert run.sample(0, 1, model=twin.model).counts == {"Hi.": 1}


def test_sentences_are_left_out_whole_and_the_rest_keeps_its_layout():
    system = 'Pay 1.5 times, e.g. for cups. Say "sorry." Be brief.\n\n1. Look first\n2. Be brief'
    variants = {each.without: each.request.system for each in ablations(ModelRequest(system=system))}
    assert list(variants)[:-1] == [
        "Pay 1.5 times, e.g. for cups.",
        'Say "sorry."',
        "Be brief.",
        "1. Look first",
        "2. Be brief",
    ]
    assert variants['Say "sorry."'] == system.replace('Say "sorry." ', "")


def test_fishers_test_gives_the_result_of_the_tea_tasting_experiment():
    assert (fisher(4, 0, 4), fisher(3, 1, 4), fisher(0, 0, 4)) == (1 / 70, 17 / 70, 1)
