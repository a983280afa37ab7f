"""A cell whose message was withdrawn after a halt sends it again only if the user asks for that."""

AGENT = """
import pydantic_ai
from pydantic_ai.models.function import FunctionModel

asked = []


def reply(messages, info):
    asked.append(messages[-1].parts[-1].content)
    if asked[-1] == "Bad.":
        return pydantic_ai.ModelResponse([], finish_reason="content_filter")
    return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])


desk = pydantic_ai.Agent(FunctionModel(reply), name="desk", instructions="English")
"""
TURN = "%%turn desk --wait -o run\nHello."


def test_a_withdrawn_follow_up_is_sent_again_only_after_its_edit(kernel):
    cards = []

    def requests_of_cells(agent, second="Bad.", third="Bye."):
        cells = [agent, TURN, f"%followup --wait {second}", f"%followup --wait {third}"]
        for number, code in enumerate(cells):
            cell = kernel.execute(code, cellId=f"cell-{number}")
            assert not cell.errors, cell.errors
            assert "UsageError" not in cell.text, cell.text
        cards.append(cell.displays[-1]["data"]["text/plain"])
        return kernel.value("asked")

    kernel.execute(AGENT, cellId="cell-0")
    kernel.execute(TURN, cellId="cell-1")
    assert "is halted" in kernel.execute("%followup --wait Bad.", cellId="cell-2").text
    assert not kernel.execute("run.withdraw(run.inputs()[-1].request_id); run.resume(); run.wait()").errors
    kernel.execute("%followup --wait Bye.", cellId="cell-3")

    assert requests_of_cells(AGENT) == "[]"
    assert requests_of_cells(AGENT, third="See you.") == "['See you.']"
    assert "[-Bye-]" in cards[-1]
    french = AGENT.replace("English", "French")
    assert requests_of_cells(french) == "['Hello.', 'Bye.']"
    assert requests_of_cells(french) == "[]"
    assert requests_of_cells(french, second="Good.").startswith("['Good.'")
