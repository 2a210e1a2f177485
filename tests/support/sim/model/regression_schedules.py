"""Schedules that reach rare situations, which the core or the random search could handle wrongly.

Each schedule is a token for ``tercet explore --replay``. ``test_regression_schedules.py`` replays them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

#: By seed.
FOUND: Final[Mapping[int, str]] = {
    # A leader removes itself and is partitioned. The other of the two voters has the removal but does not
    # know that it is committed, and the removed node, whose log has one more entry, rejects its vote request.
    # The rejection must carry the commit index.
    3_003_477: (
        "ktwAEc4ALdRVBM4AehIAw8MKzQfQzQPozQQAzQEAwwIAAMIAzQGQlJUQzgABo7kBzgAGGoAAlQDOACGcqQIAAJUNzgAk6k8BQQCV"
        "A84AJXNvEs4AHffgAQ"
    ),
    # False alarm: a leadership transfer requested in the fault phase reached the leader seconds after healing
    # and legitimately deposed it.
    4_508_275: (
        "ktwAEc4ARMpzBc4AehIAw8MKzQfQzQPozQQAzQEAwwAAAMIAzQGQlJUOzgBg_ccFAACVDs4AbCVJBQUAlQjOAGwlSVHOAEISEACV"
        "C84AehIALgAB"
    ),
    # False alarm: one of two voters was removed, but the leader applied the removal only seconds later. Until
    # then it needed both voters, and one of them was partitioned.
    4_536_529: (
        "ktwAEc4ARTjRBc4AehIAw8MFzQfQzQPozQQAzQEAwwQAAMIAzQGQmJUNzgAKoQ0BzUJjAZUNzgAPF1kBJQCVDc4AEecdAWEAlQPO"
        "AESBeRLOABFVgAGVCc4AXiWQBc4ABPGgAJUNzgBgt4EERQCVCs4AY5QwBM4AOB8wAJULzgB6EgAuAAE"
    ),
    # Entries that a single-voter leader never persisted or sent do not count: the only voter led a term in
    # memory, crashed, and led the same term again with different entries.
    4_568_760: (
        "ktwAEc4ARba4BM4AehIAwsMDzQfQzQPozQQAzQEAwwQAAMIAzgACSfCYlQPOAAsJ1QjOACW4QAGVBc4ACzZ1AxQAlQ3OAA3OJQHO"
        "AENBRAGVDM4ADdINAs4ADDUAAZUMzgAfW1gEzgAMNQABlQDOADsOPQQAAJUJzgA7Fg0CzgBRa8AAlQLOAE6Q5wLOAAMNQAI"
    ),
    # A single-voter leader that never persisted its term does not count as its leader: it led term 3 in
    # memory for the duration of one write, and after a crash another node led that term.
    6_778_686: (
        "ktwAEc4AZ28-BM4AehIAw8MKzQfQzQPozQQAzQEAwwIAAMIAzQGQk5UNzgAt5KEBzgBEZEEAlQLOAEZa5QHOAAw1AACVDM4AQ5Dg"
        "As4ADDUAAA"
    ),
    # The only voter promoted a learner and crashed before telling it. The learner had the longer log, so it
    # rejected the vote request, but it would not campaign itself. The vote request must carry the commit
    # index.
    6_715_153: (
        "ktwAEc4AZncRBc4AehIAw8MKzQfQzQfQzQQAzQEAwwAAAMIAzQGQlpUNzgAbPPkDzgBDJGMBlQ3OADnBBwHOAEVFYQCVDc4ARA9D"
        "AWQAlQ3OAF7ZQQLNIUEClQDOAF7ZowIAAJUMzgBe4RECzQfQAw"
    ),
    # A node was removed, wiped, re-added with the same ID, and crashed while writing its first entries. A
    # heartbeat from before its removal reflected what its first process had acknowledged. The node must
    # check with the leader before concluding that it has lost data.
    8_361_091: (
        "ktwAEc4Af5SDA84AehIAw8MKzQPozQPozQQAzQEAwwIAAMIAzQGQlpUNzgBQ6lsCYwCVDc4AUV7xAkMAlQfOAFELKyPOAAGOcACV"
        "D84AUcIpA80nEACVDc4AUkL9AmMAlQzOAFJYFQPNB9AF"
    ),
    # As above, but the wiped node also accepted a delayed append meant for its first process, so the
    # sessions matched.
    9_377_014: (
        "ktwAFM4AjxT2Bc4AehIAw8MKzU4gzQfQzQQAzQEAwwMAAMIAzQGQAADClpUNzgBEufEBZQCVDc4ASCSXAUUAlQnOAEYLcQXNfQAA"
        "lQjOAEX69hXOAAU_wACVCM4ASHqHFc4ABTfwAJUPzgBKeLsFzScQAA"
    ),
    # False alarm: without PreVote, elections need more time. Of two voters, the one with the shorter log
    # campaigned first 20 times in a row.
    9_099_845: (
        "ktwAEc4AitpFBc4AehIAwsIKzQfQzT6AzQQAzQEAwwMAAMIAzQGQmpUEzgAPlh0CzgAULBAAlQ3OAB9ymwEiAJUEzgAgry0BzgAH"
        "kYAAlQXOACS0yQIUAZUDzgAqHA8CzgAi4bAAlQ3OADdbqwMkAJUNzgA6-WkDzgBCZSIBlQ3OAD9NewNDAJUFzgBTbdcEBQCVBc4A"
        "XR6NARQB"
    ),
    # False alarm: a duplicate of a proposal to add a voter arrived after healing. That node was down in the
    # liveness phase, so once the change committed, the remaining nodes had no quorum.
    20_290_394: (
        "ktwAEc4BNZtaBc4AehIAwsMDzU4gzQPozQQAzQEAwwQAAMIAzQGQ3AAalQLOAANyHQLNTiAAlQLOAAZ-vQPNTiAElQXOAAkCDQEUAJ"
        "UCzgAN_F8BzU4gBJUFzgAQhOUBFACVAs4AFNg7Ac4AG3dAApUFzgAYIU8EFACVDc4AFGeTA2UAlQXOABaRfQMUBJUIzgAZlgA0zgAw"
        "vJAAlRHOAB0sUQTOAB6EgACVAM4AKCZDAwAAlQXOAChwOwIUA5UFzgAqLSUCBQCVBc4AMSfZAxQFlQXOADFS1wEUA5UCzgAyLhEDzg"
        "ADDUAElQXOADJhUQEUA5UFzgA7kEMCFACVBc4AOqyRAxQFlQjOAESFNzHNdTAAlQ3OAETG5QFhAJUNzgBG7WEDJQCVB84ARu1hMc4A"
        "OMNAAJUFzgB59KMEFACVC84AehIAGgAA"
    ),
    # False alarm: as above, but the delayed message was an append from a crashed leader, and no durable log
    # contained the change.
    30_053_923: (
        "ktwAE84BypYjBc4AehIAw8MKzQfQzT6AzQQAzQEAwwAAAMIAzQGQAACalRADBc4ABhqAAJUQzgADwMUDzgAB1MAAlQ3OAFIvyQRlAJ"
        "UNzgBSwN0EYQKVEM4AU6uZAc4ABhqAAJUNzgBpMYEEAACVEM4AcES3As4ABhqAAJUNzgB4ll8EJQCVAs4AeLRJBM1OIAOVC84AehIA"
        "GgAA"
    ),
}
