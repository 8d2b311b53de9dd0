"""A minimal BitTorrent tracker (BEP 3 and 23) for aria2: ``torrent_tracker.py HOST PORT``."""

from __future__ import annotations

import socket
import sys
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit

_torrents: defaultdict[str, set[bytes]] = defaultdict(set)


class _Announce(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        """Register the caller, and reply with all other peers of its torrent."""
        query = parse_qs(urlsplit(self.path).query, encoding="latin-1")
        torrent = _torrents[query["info_hash"][0]]
        caller = socket.inet_aton(self.client_address[0]) + int(query["port"][0]).to_bytes(2)
        torrent.add(caller)
        peers = b"".join(torrent - {caller})
        body = b"d8:intervali1e5:peers%d:%se" % (len(peers), peers)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    HTTPServer.request_queue_size = 128
    with HTTPServer((sys.argv[1], int(sys.argv[2])), _Announce) as server:
        print("tracker ready", file=sys.stderr, flush=True)
        server.serve_forever()
