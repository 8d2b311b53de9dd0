"""A Hugging Face Hub on the loopback interface, and Hub caches that were filled without one."""

import hashlib
import json
import os
import re
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

TOKEN = "hf_secretTokenOfTheTest"
LARGE_BYTES = 1000  # from this size on, a file is served from another host, as with Git LFS
_API = re.compile(r"/api/(models|datasets|kernels)/([^/]+/[^/]+)(?:/(revision|tree)/([^/]+))?/?")
_FILE = re.compile(r"/(?:(datasets|kernels)/)?([^/]+/[^/]+)/(resolve)/([^/]+)/(.+)")


def commit_of(files, algorithm="sha1"):
    return hashlib.new(algorithm, repr(sorted(files.items())).encode()).hexdigest()


def git_hash(content):
    return hashlib.sha1(b"blob %d\0" % len(content) + content).hexdigest()


def blob_of(content):
    return hashlib.sha256(content).hexdigest() if len(content) >= LARGE_BYTES else git_hash(content)


def fill_cache(cache, files, folder="models--org--model", *, tree=True, without=()):
    """Store a commit as ``hf download`` does, and return the path of its snapshot."""
    repository, commit = cache / folder, commit_of(files)
    for part in ("blobs", "refs", "trees", f"snapshots/{commit}"):
        (repository / part).mkdir(parents=True, exist_ok=True)
    (repository / "refs/main").write_text(commit)
    if tree:
        listed = {name: {"size": len(c), "blob_id": blob_of(c)} for name, c in files.items()}
        stored = json.dumps({"format_version": 1, "files": listed})
        (repository / f"trees/{commit}.json").write_text(stored)
    for name in files.keys() - set(without):
        blob = repository / "blobs" / blob_of(files[name])
        link = repository / "snapshots" / commit / name
        blob.write_bytes(files[name])
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(blob, link.parent))
    return repository / "snapshots" / commit


def content_of(directory):
    """The files below a directory, through links."""
    return {
        os.path.relpath(path := os.path.join(parent, name), directory): _read(path)
        for parent, _, names in os.walk(directory, followlinks=True)
        for name in names
    }


def _read(path):
    with open(path, "rb") as file:
        return file.read()


class MockHub(ThreadingHTTPServer):
    """``requests``: the method and path of each. ``refusal``: a status and headers for all of them.

    Large files stop halfway while ``flowing`` is clear, and set ``stalled``, unless their content
    is in ``never_stalled``.
    """

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.revisions, self.gated, self.renamed, self.blobs = {}, set(), {}, {}
        self.requests, self.refusal = [], None
        self.commit_algorithm, self.never_stalled = "sha1", set()
        self.flowing, self.stalled = threading.Event(), threading.Event()
        self.flowing.set()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_):
        self.flowing.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """A killed client resets its connection."""

    def push(self, files, repository="org/model", revision="main", kind="models"):
        commit = commit_of(files, self.commit_algorithm)
        self.revisions.setdefault((kind, repository), {}).update({revision: files, commit: files})
        self.blobs |= {blob_of(content): content for content in files.values()}
        return commit

    def count(self, method, part):
        return sum(method == each and part in path for each, path in self.requests)


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        hub, path = self.server, urlsplit(self.path).path
        hub.requests.append((self.command, path))
        if hub.refusal:
            return self._reply(*hub.refusal)
        if path.startswith("/cdn/"):
            content = hub.blobs[path.removeprefix("/cdn/")]
            return self._reply(200, {}, content, large=content not in hub.never_stalled)
        if not (match := _API.fullmatch(path) or _FILE.fullmatch(path)):
            return self._reply(404)
        kind, repository, action, revision, *name = match.groups()
        if repository in hub.renamed:
            moved = self.path.replace(repository, hub.renamed[repository])
            return self._reply(307, {"Location": moved})
        if (revisions := hub.revisions.get((kind or "models", repository))) is None:
            return self._reply(401)
        if (files := revisions.get(unquote(revision or "main"))) is None:
            return self._reply(404, {"X-Error-Code": "RevisionNotFound"})
        if action == "resolve":
            return self._file(repository, files, unquote(name[0]))
        info = {"id": repository, "sha": commit_of(files, hub.commit_algorithm)}
        info["siblings"] = [{"rfilename": each} for each in files]
        masked = self._lacks_access(repository)
        body = [_entry(*each, masked) for each in files.items()] if action == "tree" else info
        return self._reply(200, {}, json.dumps(body).encode())

    do_HEAD = do_GET

    def _lacks_access(self, repository):
        has_token = self.headers["Authorization"] == f"Bearer {TOKEN}"
        return repository in self.server.gated and not has_token

    def _file(self, repository, files, name):
        hub = self.server
        headers = {"X-Repo-Commit": commit_of(files, hub.commit_algorithm)}
        if self._lacks_access(repository):
            return self._reply(401, {"X-Error-Code": "GatedRepo"})
        if (content := files.get(name)) is None:
            return self._reply(404, headers | {"X-Error-Code": "EntryNotFound"})
        if len(content) < LARGE_BYTES:
            return self._reply(200, headers | {"ETag": f'"{blob_of(content)}"'}, content)
        headers["Location"] = (
            f"http://localhost:{hub.server_port}/cdn/{blob_of(content)}?key=signed"
        )
        headers |= {"X-Linked-Etag": f'"{blob_of(content)}"', "X-Linked-Size": len(content)}
        return self._reply(302, headers)

    def _reply(self, status, headers=None, body=b"", *, large=False):
        self.send_response(status)
        for key, value in {**(headers or {}), "Content-Length": len(body)}.items():
            self.send_header(key, str(value))
        self.end_headers()
        if self.command == "GET":
            with suppress(OSError):
                self.wfile.write(body[: len(body) // 2])
                if large and not self.server.flowing.is_set():
                    self.server.stalled.set()
                    self.server.flowing.wait()
                self.wfile.write(body[len(body) // 2 :])


def _entry(name, content, masked):
    entry = {"type": "file", "path": name, "size": len(content), "oid": git_hash(content)}
    if len(content) >= LARGE_BYTES:
        sha256 = "*" * 64 if masked else blob_of(content)
        entry["lfs"] = {"oid": sha256, "size": len(content), "pointerSize": 130}
    return entry
