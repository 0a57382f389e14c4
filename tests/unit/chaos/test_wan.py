"""The model of an emulated link."""

from __future__ import annotations

from random import Random

from chaos.wan.link import Link, Shape


def test_packets_take_their_turn_at_the_bottleneck_and_a_full_queue_drops_them():
    link = Link(Shape(round_trip_s=4, bytes_per_s=100, queue_s=2), Random(1))
    packets = [bytes([number]) * 100 for number in range(5)]
    for packet in packets[:4]:
        link.send(packet, 10)
    link.send(packets[4], 11)
    assert link.next_arrival == 13
    assert [link.arrived(now) for now in range(12, 17)] == [[], *([packets[at]] for at in (0, 1, 2, 4))]
    assert link.next_arrival is None


def test_jitter_delays_packets_without_reordering_them():
    link = Link(Shape(round_trip_s=0, bytes_per_s=1e9, jitter_s=1), Random(1))
    packets = [bytes([number]) for number in range(100)]
    for packet in packets:
        link.send(packet, 0)
    early = link.arrived(0.9)
    assert len(early) < len(packets)
    assert early + link.arrived(1.1) == packets
