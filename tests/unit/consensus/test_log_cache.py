"""The log caches the entries that someone has yet to read."""


def test_entries_count_as_unread_until_they_are_applied_and_every_follower_has_them(trio):
    log = trio.log()
    before = log.first_unread()
    trio.write(5)
    assert log.first_unread() == before
    assert trio.log("n2").first_unread() == log.last_index == before + 5
    trio.run("settle", "advance n1 100", "settle")
    assert log.first_unread() == log.last_index
    trio.replica().retention.hold("watch", lambda: 2, 1 << 20)
    assert log.first_unread() == 2
