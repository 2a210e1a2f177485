"""HPACK's static table (RFC 7541, appendix A).

Importing the table from the ``hpack`` package would also import ``logging``, which takes longer than a CLI
command's RPC. ``tests/core/wire/test_hpack.py`` compares the two tables.
"""

from __future__ import annotations

from typing import Final

__all__ = ["STATIC", "STATIC_INDEXES"]

_ROWS: Final = """\
:authority
:method GET
:method POST
:path /
:path /index.html
:scheme http
:scheme https
:status 200
:status 204
:status 206
:status 304
:status 400
:status 404
:status 500
accept-charset
accept-encoding gzip, deflate
accept-language
accept-ranges
accept
access-control-allow-origin
age
allow
authorization
cache-control
content-disposition
content-encoding
content-language
content-length
content-location
content-range
content-type
cookie
date
etag
expect
expires
from
host
if-match
if-modified-since
if-none-match
if-range
if-unmodified-since
last-modified
link
location
max-forwards
proxy-authenticate
proxy-authorization
range
referer
refresh
retry-after
server
set-cookie
strict-transport-security
transfer-encoding
user-agent
vary
via
www-authenticate
"""

#: HPACK index 1 is the first element.
STATIC: Final[tuple[tuple[bytes, bytes], ...]] = tuple(
    (name, value) for name, _, value in (row.partition(b" ") for row in _ROWS.encode().splitlines())
)
#: Maps a name to its first index, and to the index of each of its values.
STATIC_INDEXES: Final[dict[bytes, tuple[int, dict[bytes, int]]]] = {}
for _index, (_name, _value) in enumerate(STATIC, 1):
    STATIC_INDEXES.setdefault(_name, (_index, {}))[1][_value] = _index
