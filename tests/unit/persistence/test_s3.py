"""The S3 client against stores that differ from SeaweedFS, which a small HTTP server imitates."""

from __future__ import annotations

import base64
import hashlib
import os
import threading
import traceback
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest

from persistence import s3
from persistence.errors import StorageError

URL = "s3://bucket/key"
SECRETS = {"AWS_ACCESS_KEY_ID": "Hunter1", "AWS_SECRET_ACCESS_KEY": "Hunter2", "AWS_SESSION_TOKEN": "Hunter3"}
PART_BYTES = 1000


def error(code):
    return f"<Error><Code>{code}</Code><Message>Hunter3 timed out</Message></Error>"


class Request(BaseHTTPRequestHandler):
    """A request for the only object. ``server.rule`` may answer it instead, with a status and a body."""

    def log_message(self, *_):
        pass

    def serve(self):
        self.query = dict(parse_qsl(urlsplit(self.path).query, keep_blank_values=True))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.checksum = self.headers.get("x-amz-checksum-sha256")
        status, text = self.server.rule(self) or self.execute(self.server)
        self.send_response(status)
        self.send_header("Content-Length", len(text))
        self.send_header("ETag", "tag")
        if self.checksum:
            self.send_header("x-amz-checksum-sha256", self.checksum)
        with suppress(ConnectionError):  # after one part is refused, the client drops the others
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else text.encode())

    def execute(self, store):
        if "delete" in self.query:
            return 400, error("NotImplemented")
        if "uploads" in self.query:
            store.uploads.append(({}, "x-amz-checksum-algorithm" in self.headers))
            return 200, f"<Result><UploadId>{len(store.uploads) - 1}</UploadId></Result>"
        if "uploadId" in self.query:
            parts, has_checksums = store.uploads[int(self.query["uploadId"])]
            if self.command == "PUT":
                if has_checksums != bool(self.checksum):
                    return 400, error("InvalidRequest")
                parts[int(self.query["partNumber"])] = self.body
            elif self.command == "POST":
                if self.body.count(b"<ChecksumSHA256>") != has_checksums * len(parts):
                    return 400, error("InvalidPart")
                store.content = b"".join(parts[number] for number in sorted(parts))
        elif self.command == "PUT":
            store.content = self.body
        elif store.content is None:
            return 404, error("NoSuchKey")
        elif self.command == "DELETE":
            store.content = None
        return 200, "<Result><ETag>tag</ETag></Result>"

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve  # noqa: N815 -- the names of http.server


@pytest.fixture
def store(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(s3, "PART_BYTES", PART_BYTES)
    monkeypatch.setitem(s3._RETRIES, "max_retries", 0)
    with ThreadingHTTPServer(("127.0.0.1", 0), Request) as server:
        server.content, server.uploads, server.rule = None, [], lambda _request: None
        for name, value in (SECRETS | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}/Hunter4"}).items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def object_lock(request):
    wanted = base64.b64encode(hashlib.sha256(request.body).digest()).decode()
    return request.command == "PUT" and request.checksum != wanted and (400, error("InvalidRequest"))


def no_checksums(request):
    return "x-amz-checksum" in str(request.headers) and (400, error("NotImplemented"))


@pytest.mark.parametrize("rule", [object_lock, no_checksums])
@pytest.mark.parametrize(("count", "size"), [(1, 100), (3, 100), (90, 100), (9, PART_BYTES), (4, 4 * PART_BYTES)])
def test_an_upload_has_checksums_if_the_bucket_requires_them(store, rule, count, size):
    store.rule, client = rule, s3.S3()
    for _ in range(3):
        pieces = [os.urandom(size) for _ in range(count)]
        client.put(URL, pieces[0] if count == 1 else iter(pieces))
        assert store.content == b"".join(pieces)
    assert len(store.uploads) <= 4, "only the first upload is repeated"


def test_an_upload_whose_start_is_gone_is_not_repeated(store):
    store.rule = lambda request: int(request.query.get("partNumber", 0)) > 8 and object_lock(request)
    with pytest.raises(StorageError, match="400 InvalidRequest"):
        s3.S3().put(URL, iter([bytes(PART_BYTES)] * 20))
    assert store.content is None


def test_deletion_needs_no_bulk_request_and_no_object(store):
    store.content = b"data"
    for _ in range(2):
        s3.S3().delete(URL)
        assert store.content is None


CALLS = (
    s3.S3.size,
    s3.S3.children,
    s3.S3.has_children,
    s3.S3.delete,
    lambda client, url: client.put(url, b"data"),
    lambda client, url: client.put(url, iter([b"data"])),
    lambda client, url: client.block(url, 0).result(),
)


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (403, error("InvalidObjectState"), r"cold storage.*\(HTTP 403 InvalidObjectState\)"),
        (403, error("SignatureDoesNotMatch"), r"access is denied.*\(HTTP 403 SignatureDoesNotMatch\)"),
        (400, "<?xml?>\n" + error("KMS.DisabledException"), r"refused the request \(HTTP 400 KMS.DisabledException\)"),
        (507, error("XMinioStorageFull"), r"\(HTTP 507 XMinioStorageFull\)"),
        (400, error("Hunter1"), r"\(HTTP 400\)"),
        (502, '{"token": "Hunter3"}', r"\(HTTP 502\)"),
        (301, "Hunter3", "set AWS_REGION"),
    ],
)
def test_an_error_has_the_code_and_no_secret(store, status, body, expected):
    store.rule, client = lambda _request: (status, body), s3.S3()
    for call in CALLS:
        with pytest.raises(StorageError, match=expected) as raised:
            call(client, "s3://bucket/NoSuchBucket 416 redirect")
        assert "Hunter" not in "".join(traceback.format_exception(raised.value))


def test_a_malformed_response_is_not_quoted(store):
    store.rule = lambda _request: (200, "<Result><Contents><Size>Hunter3</Size></Contents></Result>")
    with pytest.raises(StorageError, match="InvalidListResponse") as raised:
        s3.S3().children(URL)
    assert "Hunter" not in str(raised.value)


def test_a_token_from_a_file_may_end_with_a_line_break(store, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "Hunter3\n")
    monkeypatch.setenv("AWS_REGION", "eu-west-1\n")
    store.rule = lambda request: request.headers["x-amz-security-token"] != "Hunter3" and (403, "")
    assert s3.S3().size(URL) is None


@pytest.mark.parametrize("name", ["AWS_SESSION_TOKEN", "AWS_REGION", "AWS_TIMEOUT", "AWS_ENDPOINT_URL"])
def test_an_invalid_variable_is_named_without_its_value(store, monkeypatch, name):
    monkeypatch.setenv(name, os.environ[name] + "<" if "URL" in name else "Hunter\n5")
    with pytest.raises(StorageError, match=name) as raised:
        s3.S3().size(URL)
    assert "Hunter" not in str(raised.value)
