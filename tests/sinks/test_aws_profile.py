"""A process uses the renewed keys of its AWS profile, without a restart."""

import json
import re
import uuid
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from contracts.errors import StorageUnavailable
from sinks.storage import aws_profile, open_storage
from tests.support.waiting import until


@pytest.fixture
def key_in_use(tmp_path, monkeypatch):
    """Give a function that sends a request to a bucket, and returns the ID of the key that has signed it."""
    keys = []

    class Bucket(BaseHTTPRequestHandler):
        def do_HEAD(self):
            keys.append(re.search(r"Credential=(\w+)", self.headers["Authorization"])[1])
            self.send_response_only(404)
            self.end_headers()

    def key_in_use():
        open_storage(url).exists("file")
        return keys[-1]

    url = f"s3://lake/{uuid.uuid4().hex}"
    with ThreadingHTTPServer(("127.0.0.1", 0), Bucket) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_PROFILE", "lake")
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
        monkeypatch.setattr(aws_profile, "REUSE_S", 0)
        yield key_in_use
        server.shutdown()


def use_process(folder):
    """Let the profile run a process, which counts its runs and prints the file `answer`."""
    command = f"sh -c 'echo >> {folder}/runs; cat {folder}/answer'"
    (folder / "config").write_text(f"[profile lake]\ncredential_process = {command}\n")


def offer(folder, key, life):
    expiry = (datetime.now(UTC) + life).isoformat()
    answer = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": "test", "Expiration": expiry}
    (folder / "answer").write_text(json.dumps(answer))


def test_a_rewritten_file_is_read_again(tmp_path, key_in_use):
    file = tmp_path / "credentials"
    file.write_text("[lake]\naws_access_key_id = OLD\naws_secret_access_key = test\n")
    assert key_in_use() == "OLD"

    file.write_text("[lake]\naws_access_key_id = NEW\naws_secret_access_key = test\n")
    until(lambda: key_in_use() == "NEW", 10)


@pytest.mark.usefixtures("key_in_use")
@pytest.mark.parametrize("part", ["", "[la", "[lake]\naws_access_key_id = NEW\n"])
def test_the_last_keys_stay_in_use_while_a_file_is_half_written(tmp_path, part):
    file = tmp_path / "credentials"
    file.write_text("[lake]\naws_access_key_id = OLD\naws_secret_access_key = test\n")
    credentials = aws_profile.ProfileCredentials("lake")
    file.write_text(part)
    assert credentials()["access_key_id"] == "OLD"


def test_short_lived_keys_of_a_process_are_renewed_also_after_it_has_failed(tmp_path, key_in_use):
    use_process(tmp_path)
    offer(tmp_path, "OLD", timedelta(minutes=1))
    assert key_in_use() == "OLD"

    (tmp_path / "answer").unlink()
    with pytest.raises(StorageUnavailable, match="AWS_PROFILE=lake gives no keys"):
        until(lambda: key_in_use() != "OLD", 10)

    offer(tmp_path, "NEW", timedelta(minutes=1))
    assert key_in_use() == "NEW"


@pytest.mark.usefixtures("key_in_use")
def test_a_process_runs_only_once_for_keys_that_last(tmp_path):
    use_process(tmp_path)
    offer(tmp_path, "OLD", timedelta(hours=1))
    credentials = aws_profile.ProfileCredentials("lake")
    assert [credentials()["access_key_id"] for _ in range(3)] == ["OLD"] * 3
    assert (tmp_path / "runs").read_text() == "\n"
