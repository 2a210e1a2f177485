#!/usr/bin/env bash
# Software: httptools 0.9.0 (Python)
# Expected: A request that offers an upgrade is a complete HTTP/1.1 request, and a server may ignore the offer (RFC 9110,
#   section 7.8). The parser passes its body to on_body before it calls on_message_complete.
# Observed: With "Connection: Upgrade" and "Upgrade: h2c", the parser calls on_message_complete without any on_body, and
#   reports the body as the first bytes of the new protocol.
# Impact: A server that declines the upgrade sees an empty POST. curl --http2 sends such requests to http:// URLs.
# Workaround: After HttpParserUpgrade, read the body yourself, starting at the offset in the exception.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check httptools==0.9.0 || exit 2

"$workdir/env/bin/python" - <<'PYTHON'
import sys
import httptools


class Events(list):
    def on_body(self, data):
        self.append(data)

    def on_message_complete(self):
        self.append("complete")


def parse(headers):
    request = b"POST / HTTP/1.1\r\nHost: x\r\n" + headers + b"Content-Length: 5\r\n\r\nhello"
    events = Events()
    try:
        httptools.HttpRequestParser(events).feed_data(request)
    except httptools.HttpParserUpgrade as upgrade:
        events.append(("new protocol", request[upgrade.args[0] :]))
    return events


plain = parse(b"")
offer = parse(b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n")
print(f"httptools {httptools.__version__}: without an offer: {plain}; with an h2c offer: {offer}")
if (plain, offer) != ([b"hello", "complete"], ["complete", ("new protocol", b"hello")]):
    sys.exit("behavior changed")
print("reproduced: a request that offers an upgrade completes without its body")
PYTHON
