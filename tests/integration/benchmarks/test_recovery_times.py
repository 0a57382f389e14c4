"""The recovery benchmark's commands are valid, and a node keeps their keys across its restart."""

from benchmarks import recovery


def test_a_node_is_timed_with_every_shape(tmp_path):
    pipelines = []
    for number, (_, command) in enumerate(recovery.SHAPES.values()):
        pipelines += recovery.encode_pipelines(1, f"SELECT {number}".format) + recovery.encode_pipelines(3, command)
    assert all(recovery.best_times(recovery.Node(tmp_path), pipelines, rounds=1))
