"""A long read may search a graph in a child, although a thread was inserting at the time of the fork."""

from __future__ import annotations

import os
import signal
from threading import Thread

import numpy as np

from raftkv.util import forked
from raftkv.vectors.graph import Graph
from raftkv.vectors.layout import Space


def test_a_child_searches_a_graph_that_is_being_built():
    rows = dict(enumerate(np.random.default_rng(1).random((1024, 128), np.float32)))
    graph = Graph(Space("cos", "f32", 128, 16), rows)

    def search():
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(30)
        assert graph.nearest(rows[0], 10, 1, rows)

    graph.begin_batch(np.stack)
    graph.insert()
    graph.end_batch()
    graph.begin_batch(np.stack)
    (thread := Thread(target=graph.insert)).start()
    children = [forked.start("a search", search) for _ in range(4)]
    thread.join()
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * 4
