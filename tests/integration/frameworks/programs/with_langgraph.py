"""LangGraph: one long conversation in its Redis checkpointer, and its store."""

import functools

from common import WITHIN_S, connect, serve
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.redis import RedisStore

db = connect()
CONVERSATION = {"configurable": {"thread_id": "squares"}}


def answer(state):
    number = int(state["messages"][-1].content)
    return {"messages": [AIMessage(str(number * number), id=f"answer {number}")]}


@functools.cache
def graph(client=db):
    saver = RedisSaver(redis_client=client)
    saver.setup()
    return StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile(saver)


def turn(number, config):
    graph().invoke({"messages": [HumanMessage(str(number), id=f"question {number}")]}, config, durability="sync")


def tour_time_travel(thread):
    config = {"configurable": {"thread_id": thread}}
    for number in (2, 3):
        turn(number, config)
    history = list(graph().get_state_history(config))
    assert [len(state.values["messages"]) for state in history] == [4, 3, 2, 2, 1, 0]
    assert [state.metadata["step"] for state in graph().get_state_history(config, filter={"source": "input"})] == [
        2,
        -1,
    ]
    turn(5, history[3].config)
    assert [message.content for message in graph().get_state(config).values["messages"]] == ["2", "4", "5", "25"]
    graph().checkpointer.delete_thread(thread)
    assert list(graph().get_state_history(config)) == []


def tour_store(user):
    store = RedisStore(db)
    store.setup()
    store.put((user, "likes"), "tea", {"kind": "green"})
    store.put((user, "likes"), "cake", {"kind": "lemon"})
    assert store.get((user, "likes"), "tea").value == {"kind": "green"}
    assert [item.key for item in store.search((user,), filter={"kind": "lemon"})] == ["cake"]
    store.delete((user, "likes"), "tea")
    assert [item.key for item in store.search((user,))] == ["cake"]


def tour(number):
    tour_time_travel(f"tour-{number}")
    tour_store(f"user{number}")


def get(number):
    messages = graph().get_state(CONVERSATION).values["messages"]
    return next((message.content for message in messages if message.id == f"answer {number}"), None)


def history(turns):
    """Read every checkpoint of the conversation, which LangGraph does in one search."""
    # A reply of hundreds of megabytes can take longer than the 5 seconds that redis-py waits by default.
    states = graph(connect(socket_timeout=WITHIN_S)).get_state_history(CONVERSATION)
    lengths = [len(state.values["messages"]) for state in states]
    assert len(lengths) >= 3 * turns, len(lengths)
    assert lengths[0] >= 2 * turns, lengths[0]
    assert lengths == sorted(lengths, reverse=True)


serve(put=lambda number: turn(number, CONVERSATION), get=get, tour=tour, history=history)
