"""The count of elements does not depend on how replies are split, or on what their strings hold."""

import pytest

from raftkv.server.http_api.element_count import ElementCount

REPLIES = b"*3\r\n$6\r\n*999\r\n\r\n$-1\r\n%2\r\n+a\r\n:1\r\n$0\r\n\r\n~1\r\n_\r\n*-1\r\n-ERR *5\r\n"


@pytest.mark.parametrize(("limit", "expected"), [(8, True), (7, False)])
def test_the_limit_is_exact(limit, expected):
    for size in range(1, len(REPLIES) + 1):
        count = ElementCount(limit)
        assert all(count.admits(REPLIES[at : at + size]) for at in range(0, len(REPLIES), size)) == expected
