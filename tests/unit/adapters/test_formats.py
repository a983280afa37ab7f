"""What the journal reads from a provider's stream, beyond the text and the calls that a client assembles."""

from agentbook.adapters.any_library.formats import ChatCompletionsFormat, MessagesFormat


def test_a_chat_stream_keeps_its_model_and_usage_although_other_chunks_have_none():
    first = {"model": "gpt-5", "usage": None, "choices": [{"delta": {"content": "Hi."}}]}
    last = {"model": "", "usage": {"prompt_tokens": 7}, "choices": []}
    reply = ChatCompletionsFormat().assemble([first, last])
    assert (reply.get("model"), reply.get("usage")) == ("gpt-5", {"prompt_tokens": 7})


def test_a_messages_stream_names_a_call_before_its_arguments_arrive():
    start = {"index": 1, "content_block": {"type": "tool_use", "name": "refund"}}
    assert [(piece.index, piece.name) for piece in MessagesFormat().call_pieces(start) or ()] == [(1, "refund")]
