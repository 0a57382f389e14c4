"""Adding, rebalancing and removing shards of real processes."""


def test_x(make_sharded):
    import time, json

    s = make_sharded(shards=1, spares=2)
    with s.connect(0) as c:
        for i in range(200):
            c.request("SET", f"k{i}", i)
    for f in (lambda: s.add(1), lambda: s.add(2), lambda: s.move(5, 9, 2), lambda: s.remove(1), s.rebalance):
        t = time.time()
        print(f(), time.time() - t)
        s.assert_one_owner_per_slot()
    print(json.dumps(s.status(2)))
