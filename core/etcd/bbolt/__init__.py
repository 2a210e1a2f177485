"""Reader and writer for the file format of bbolt, etcd's storage engine.

Supports only what snapshots need: no transactions and no free list. ``format`` defines the layout, ``reader``
traverses a file of any size in little memory, and ``writer`` builds a file from sorted entries.
"""

from .format import PAGE_BYTES, Batch, DamagedDatabase
from .reader import Bucket, Database, Read
from .writer import HEAD_BYTES, BucketWriter, DatabaseWriter, encode_head

__all__ = [
    "HEAD_BYTES", "PAGE_BYTES", "Batch", "Bucket", "BucketWriter", "DamagedDatabase", "Database",
    "DatabaseWriter", "Read", "encode_head",
]  # fmt: skip
