"""The decoders with which reports and the search understand requests to real servers."""

from ..protocols import Protocol
from .protocols import postgresql, redis

EXTENSION = {Protocol.SQL: postgresql, Protocol.REDIS: redis}
