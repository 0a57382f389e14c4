"""The blocking client is generated from the asyncio one."""

import ast

import pytest

from raftkv.client.make_blocking import SOURCE, TARGET, render

ASYNCIO_CLIENT = SOURCE.read_text(encoding="utf-8")


@pytest.mark.native  # the emulator cannot start ruff, which is a program of its own
def test_the_blocking_client_is_up_to_date():
    """Compare syntax trees, because the layout depends on the version of ruff."""
    written, rendered = ast.parse(TARGET.read_text(encoding="utf-8")), ast.parse(render(ASYNCIO_CLIENT))
    is_current = ast.dump(written) == ast.dump(rendered)
    assert is_current, "run python -m raftkv.client.make_blocking"


def test_a_use_of_asyncio_without_a_blocking_form_is_refused():
    with pytest.raises(ValueError, match=r"no substitution converts .* asyncio\.gather"):
        render(ASYNCIO_CLIENT + "asyncio.gather()\n")


def test_a_substitution_that_no_longer_matches_is_refused():
    with pytest.raises(ValueError, match="aclose"):
        render(ASYNCIO_CLIENT.replace("aclose = close", "aclose = close  # as in redis-py"))
