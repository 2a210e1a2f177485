"""Show a job table as jobs, and not as the parts that store it (``net.statemachine.jobs.rows``)."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from tercet.net.statemachine.evolution.conversion import split_stamp
from tercet.net.statemachine.jobs.rows import JobRow

from ..common.objects import ObjectId

_PART: Final = re.compile(r":(\w+)")


def job_part(group: str) -> str:
    """Return the part of a job table that a group of rows stores, or "" for any other group."""
    match = _PART.search(group)
    return match[1] if match else ""


def is_job_index(group: str) -> bool:
    """Return whether a group belongs to a job table, but has neither the states nor the values of jobs."""
    return job_part(group) not in ("", "jobs", "values")


def user_row(group: str, key: bytes) -> ObjectId:
    """Like ``ObjectId.row``, but the state and the value of a job are both ``shop.parcels[7]``."""
    return ObjectId.row(_PART.sub("", group), key)


def describe_job(row: bytes | None) -> str:
    """Return the state of a job after a write of this ``JobRow``. None: the write deletes the row."""
    if row is None:
        return "is removed"
    job = msgspec.msgpack.decode(split_stamp(row)[1], type=JobRow)
    if job.state == "running":
        return f"is assigned for attempt {job.attempts}"
    if job.state == "failed":
        return f"has failed ({job.error})"
    if job.state == "scheduled" and job.attempts:
        return f"waits for a retry ({job.error})"
    return f"is {job.state}"
