"""Check the form of a transcript command, so that no argument is ignored or misread."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from tercet.core.suggest import unknown_name_message

from .env import BadCommand

#: A member's name or number. ``InteractionEnv.node`` checks whether the member exists.
_MEMBER: Final = r"\S+"
_LINK: Final = rf"{_MEMBER}(?<!<)->{_MEMBER}"
_MESSAGE: Final = rf"{_MEMBER}(?<!<)->[^\s#]+(#\d+)?"
_LINKS: Final = rf"{_LINK}( {_LINK})*|(?!\d+-\d+$)[^<>,]+"
_SETTING: Final = r"learners=[\d,]+|bootstrap=(yes|no)|(?!learners=|bootstrap=)[\w-]+=[^\s=]+"
_HOLD: Final = rf"(hold|release) {_MEMBER}"

#: Command -> (pattern of its arguments, examples for the error message).
_FORMS: Final[dict[str, tuple[str, str]]] = {
    "cluster": (rf"\d+( \d+| ({_SETTING}))*", "`cluster 1 2 3` or `cluster 1 2 3 pre_vote=no learners=4,5`"),
    "join": (r".+", "`join 4`"),
    "holds": (r".+", "`holds 3 1 1 2` or `holds 3 1 1 2 in=7`"),
    "crash": (_MEMBER, "`crash 1`, with one member per command"),
    "restart": (_MEMBER, "`restart 1`, with one member per command"),
    "resume": (_MEMBER, "`resume 1`"),
    "wipe": (r".+", "`wipe 1`"),
    "tick": (rf"{_MEMBER}( \d+)?", "`tick 1`, or `tick 1 10` for 10 ticks of member 1"),
    "campaign": (_MEMBER, "`campaign 1`, with one member per command"),
    "propose": (rf"{_MEMBER} .+", "`propose 1 x=1`: the member, then the data"),
    "read": (rf"{_MEMBER} \d+", "`read 1 7`: the member, then a number that identifies the read"),
    "change": (
        rf"{_MEMBER}( auto| implicit| explicit)?(( [-+~]{_MEMBER})+| leave)",
        "`change 1 +4 -3`, with which member 1 adds 4 and removes 3",
    ),
    "transfer": (rf"{_MEMBER} {_MEMBER}", "`transfer 1 2`"),
    "compact": (rf"{_MEMBER}( \d+)?", "`compact 1`, or `compact 1 2` to retain 2 entries"),
    "report": (rf"{_LINK} (ok|failed)", "`report 1->3 ok` or `report 1->3 failed`"),
    "unreachable": (rf"{_MEMBER} {_MEMBER}", "`unreachable 1 3`"),
    "down": (rf"{_MEMBER} {_MEMBER}", "`down 2 1`, which reports to member 2 that 1 has exited"),
    "deliver": (rf"({_MESSAGE})?", "`deliver 1->2`, with one message per command"),
    "drop": (_MESSAGE, "`drop 1->2`, with one message per command"),
    "duplicate": (_MESSAGE, "`duplicate 1->2`, with one message per command"),
    "late": (_MESSAGE, "`late 1->2`, with one message per command"),
    "settle": ("", "`settle`, which delivers all messages"),
    "lose": ("", "`lose`, which drops all messages, or `drop 1->2`"),
    "go": (r"(\d+( ticks?)?)?", "`go`, `go 10` or `go 10 ticks`"),
    "cut": (_LINKS, "`cut 3`, `cut 1 2 | 3 4 5` or `cut 1->2`"),
    "heal": (rf"({_LINKS})?", "`heal`, `heal 3`, `heal 1 | 3` or `heal 1->2`"),
    "disk": (_HOLD, "`disk hold 2` or `disk release 2`"),
    "apply": (rf"{_HOLD}|refuse \d+", "`apply hold 2`, `apply release 2` or `apply refuse 3`"),
    "install": (_HOLD, "`install hold 2` or `install release 2`"),
}

#: Common words for an event -> its command. A suggestion by similar spelling would not find these commands.
_SYNONYMS: Final = {
    **dict.fromkeys(("kill", "stop", "fail"), "crash"),
    **dict.fromkeys(("start", "recover"), "restart"),
    **dict.fromkeys(("partition", "isolate", "disconnect"), "cut"),
    **dict.fromkeys(("connect", "reconnect"), "heal"),
    **dict.fromkeys(("timeout", "elect"), "campaign"),
    **dict.fromkeys(("write", "put", "set", "append"), "propose"),
    **dict.fromkeys(("wait", "sleep"), "go"),
    "heartbeat": "tick",
    "send": "deliver",
    "delay": "late",
    "snapshot": "compact",
}


def check_syntax(word: str, arguments: list[str], commands: Collection[str]) -> None:
    """Check that ``word`` is one of ``commands``, and that its arguments have the right form.

    Raises:
        BadCommand: The message suggests a command, or gives an example of this one.
    """
    if word in ("quiet", "quietly"):
        raise BadCommand("write `quietly` once, before a command on the same line, as in `quietly settle`")
    if word in _SYNONYMS and word not in commands:
        synonym = _SYNONYMS[word]
        _, examples = _FORMS[synonym]
        raise BadCommand(f"unknown command {word!r}; did you mean {synonym}? Write {examples}")
    if word not in commands:
        raise BadCommand(unknown_name_message("command", word, sorted(commands)))
    if word not in _FORMS:
        return
    pattern, examples = _FORMS[word]
    if not re.fullmatch(pattern, " ".join(arguments)):
        command = " ".join([word, *arguments])
        raise BadCommand(f"cannot parse {command!r}; write {examples}")
