"""A schema registry on loopback, with as much of Confluent's REST API as its serializers and the relay use."""

import json
import re
import ssl
import threading
from collections import defaultdict
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit
from uuid import UUID

NOT_FOUND = (404, {"error_code": 40403, "message": "Schema not found"})


class RegistryServer(ThreadingHTTPServer):
    """Answers with `status` if that is set, and with 401 unless requests have `authorization`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = None
        self.authorization = None
        self.requests = 0
        self._schemas = []
        self._subjects = defaultdict(list)

    def register(self, subject, body):
        if body not in self._schemas:
            self._schemas.append(body)
        number = self._schemas.index(body) + 1
        if number not in self._subjects[subject]:
            self._subjects[subject].append(number)
        return 200, self._registered(subject, number)

    def look_up(self, path, query):
        if match := re.fullmatch(r"/subjects/(.+)/versions/(\d+)", path):
            found = self._registered(match[1], self._subjects[match[1]][int(match[2]) - 1])
        elif match := re.fullmatch(r"/schemas/(ids|guids)/(.+)", path):
            number = int(match[2]) if match[1] == "ids" else UUID(match[2]).int
            if not 0 < number <= len(self._schemas):
                return NOT_FOUND
            found = self._schemas[number - 1]
        else:
            return 404, {"error_code": 404, "message": "Not found"}
        if found.get("schemaType") == "PROTOBUF" and query.get("format") != ["serialized"]:
            return 200, found | {"schema": 'syntax = "proto3";'}
        return 200, found

    def _registered(self, subject, number):
        names = {"id": number, "guid": str(UUID(int=number)), "subject": subject}
        return self._schemas[number - 1] | names | {"version": self._subjects[subject].index(number) + 1}


@contextmanager
def registry_server(certificates=None):
    """Run a registry; with certificates, it wants TLS and one of the client."""
    with RegistryServer() as server:
        if certificates:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificates.ca)
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # real registries run on Java
            context.load_cert_chain(certificates.broker)
            server.socket = context.wrap_socket(server.socket, server_side=True)
            server.url = server.url.replace("http", "https")
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        self._answer(*self.server.look_up(unquote(url.path), parse_qs(url.query)))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self._answer(*self.server.register(unquote(urlsplit(self.path).path.split("/")[2]), body))

    def log_message(self, *_):
        pass

    def _answer(self, status, body):
        self.server.requests += 1
        if self.server.authorization not in {None, self.headers["Authorization"]}:
            status, body = 401, {"error_code": 401, "message": "Unauthorized"}
        if self.server.status:
            status, body = self.server.status, {"error_code": 50001, "message": "Error in the backend"}
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)
