"""schemathesis reads the description that a node serves, and holds the node to it, with right requests and wrong ones."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkv.server.api.routes import ROUTES
from tests.integration.web import serving

CONFIGURATION = """
[parameters]
"query.db" = "2"  # which names there are, the description does not tell
"query.consistency" = "at-least-1"  # for an index that the log has not reached, 503 is right

# Reads shall find something, so that their answers are checked.
[[operations]]
include-operation-id = "get_document"
parameters = { "path.key" = "a-document" }
checks.positive_data_acceptance.enabled = false

[[operations]]
include-operation-id-regex = "^get_(value|bytes|counter|ttl)$"
parameters = { "path.key" = "a-number" }

[[operations]]
include-path = "/json/{key}"
checks.positive_data_acceptance.enabled = false  # no schema says what a JSONPath is

[checks]
use_after_free.enabled = false  # a key that was deleted can be written again
ensure_resource_availability.enabled = false  # and one that was written may expire
positive_data_acceptance.expected-statuses = [200, 404, 409, 422]
"""


@pytest.mark.parametrize(
    ("phases", "examples"), [("fuzzing", 3), pytest.param("examples,coverage,fuzzing", 100, marks=pytest.mark.soak)]
)
def test_the_node_does_what_its_description_says(tmp_path, phases, examples):
    (tmp_path / "schemathesis.toml").write_text(CONFIGURATION)
    with serving(tmp_path, 1, requirepass="sesame", fsync="no") as (_, (web,)):
        assert web("POST /json/a-document?db=2", {"value": {"name": [1]}}).ok
        assert web("POST /counters/a-number?db=2").ok
        words = [
            sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()", "run",
            f"{web.url}/openapi.json", "--header", "Authorization: Bearer sesame", "--seed", "1", "--phases", phases,
            "--max-examples", str(examples), "--suppress-health-check", "all", "--no-color", "--no-shrink",
        ]  # fmt: skip
        done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=1800)
        print(done.stdout, done.stderr)
        assert done.returncode == 0
        assert f"Tested: {sum(map(len, ROUTES.values()))}\n" in done.stdout
        assert web("GET /health").status == 200
