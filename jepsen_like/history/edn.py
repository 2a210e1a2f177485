"""Read EDN, the notation of Jepsen histories, with line numbers and Clojure's equality.

The tokens come from the ``edn_format`` library. Its parser is not used: it reports no positions, fails on the
record tags that Jepsen prints, keeps the last of two duplicate map keys, and returns Python values, for which
``1 == 1.0 == True``. Nearly every event is a flat map of simple values, which a regular expression reads
several times faster.

Source: github.com/edn-format/edn.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NamedTuple, TypeAlias

from edn_format import EDNDecodeError, Symbol
from edn_format.edn_lex import lex

from tercet.net.common.optional_libraries import require_recent

from .format import Term

require_recent("edn-format")

_CLOSING: Final = {
    "VECTOR_START": "VECTOR_END", "LIST_START": "LIST_END", "MAP_START": "MAP_OR_SET_END",
    "SET_START": "MAP_OR_SET_END",
}  # fmt: skip
_PREFIXES: Final = frozenset({"TAG", "MAP_NAMESPACE_TAG"})
_PUNCTUATION: Final = frozenset({*_CLOSING, *_CLOSING.values(), *_PREFIXES, "DISCARD_TAG", "CARET"})
_DELIMITERS: Final = frozenset(' \t\n,;"()[]{}')
#: Clojure also prints these, although EDN lacks them: names such as ``:op'``, vars and regular expressions.
_CLOJURE_TERM: Final = re.compile(
    r"""#"(?:[^"\\]|\\.)*+"|(?:#'|[:a-zA-Z*+_<>=!?-](?!\d))[^\s,;"()\[\]{}]++"""
)
_DEPTH_MAX: Final = 100
_KEYWORD: Final = r":[a-zA-Z][a-zA-Z0-9_-]*+\??+"
_ATOM: Final = rf'(?:{_KEYWORD}|0|-?[1-9][0-9]{{0,30}}+|nil|"[^"\\\n]*+")'
_VALUE: Final = rf"{_ATOM}|\[{_ATOM}(?: {_ATOM})*+\]"
_ENTRY: Final = re.compile(rf"({_KEYWORD}) ({_VALUE})")
_FLAT_MAP: Final = re.compile(rf"\{{(?:{_KEYWORD} (?:{_VALUE})(?:,? |(?=\}})))*+\}}")


class Map(NamedTuple):
    """An EDN map. ``fields`` is keyed by the ``to_text`` of each key; ``tag`` is "" without a record tag."""

    fields: dict[str, Form]
    line: int
    tag: str = ""


#: nil, an integer, a string, a vector or list, a map, or any other value as a ``Term``.
Form: TypeAlias = "int | str | list[Form] | Map | Term | None"


class _Token(NamedTuple):
    kind: str
    value: Any
    line: int


def parse(text: str, first_line: int = 1) -> list[Form]:
    """Return the top-level forms of ``text``, whose lines end in LF and count from ``first_line``.

    Raises:
        ValueError: the text is not EDN or ends inside a form. The message starts with the line.
    """
    return _forms(_tokens(text, first_line), opening=None, depth=0)


def to_text(form: Form) -> str:
    """Return a canonical text: two forms have the same text exactly when Clojure considers them equal."""
    if form is None:
        return "nil"
    if isinstance(form, str):
        return '"' + form.replace("\\", "\\\\").replace('"', '\\"') + '"'
    if isinstance(form, list):
        return f"[{' '.join(map(to_text, form))}]"
    if isinstance(form, Map):
        entries = sorted(f"{key} {to_text(value)}" for key, value in form.fields.items())
        return form.tag + "{" + ", ".join(entries) + "}"
    return repr(form)


@cache
def _lexer() -> Any:
    lexer = lex()
    lexer.lexerrorf = _read_clojure_term
    return lexer


def _read_clojure_term(token: Any) -> Any:
    """Make a token that is not EDN a symbol with the text of a ``_CLOJURE_TERM``, or raise ``ValueError``."""
    term = _CLOJURE_TERM.match(token.lexer.lexdata, token.lexpos)
    if term is None:
        raise ValueError
    token.type = "SYMBOL"
    token.value = Symbol(term[0])
    token.lexer.lexpos = term.end()
    return token


def _tokens(text: str, line: int) -> Iterator[_Token]:
    """Yield the tokens of ``text``, which starts in ``line``. Raise ``ValueError`` for an invalid one.

    As a fast path, a whole map of simple values becomes one token, whose value is the ``Map``.
    """
    lexer = _lexer().clone()
    token_start = 0
    lexer.input(text)
    try:
        for token in lexer:
            line += text.count("\n", token_start, token.lexpos)
            token_start = token.lexpos
            next_character = text[lexer.lexpos : lexer.lexpos + 1]
            flat_map = _FLAT_MAP.match(text, token_start) if token.type == "MAP_START" else None
            if flat_map is not None:
                entries = _ENTRY.findall(flat_map[0])
                fields = {key: _simple_value(value) for key, value in entries}
                if len(fields) == len(entries):  # otherwise the general path reports the duplicate key
                    lexer.lexpos = flat_map.end()
                    yield _Token("FLAT_MAP", Map(fields, line), line)
                    continue
            is_delimited = not next_character or next_character in _DELIMITERS
            if token.type not in _PUNCTUATION and not is_delimited:
                _read_clojure_term(token)  # the lexer would split ":op'", or the invalid "007" and "1x"
            yield _Token(token.type, token.value, line)
    except (EDNDecodeError, ValueError, ArithmeticError):
        line += text.count("\n", token_start, lexer.lexpos)
        line_start = text.rfind("\n", 0, lexer.lexpos) + 1
        line_text = text[line_start:].partition("\n")[0]
        raise ValueError(f"line {line}: invalid EDN in {line_text[:200]!r}") from None


def _simple_value(text: str) -> Form:
    """Convert a match of ``_VALUE``."""
    match text[0]:
        case ":":
            return Term(text)
        case "n":
            return None
        case '"':
            return text[1:-1]
        case "[":
            return list(map(_simple_value, re.findall(_ATOM, text)))
        case _:
            return int(text)


def _forms(tokens: Iterator[_Token], opening: _Token | None, depth: int) -> list[Form]:
    """Read forms up to the bracket that closes ``opening``, or to the end of the text if that is None."""
    forms: list[Form] = []
    for token in tokens:
        if opening is not None and token.kind == _CLOSING[opening.kind]:
            return forms
        if token.kind == "DISCARD_TAG":
            _form(tokens, _token_after(tokens, token), depth + 1)  # "#_" comments out the next form
        else:
            forms.append(_form(tokens, token, depth + 1))
    if opening is not None:
        raise ValueError(
            f"line {opening.line}: {opening.value!r} is never closed; the input may be truncated"
        )
    return forms


def _token_after(tokens: Iterator[_Token], prefix: _Token) -> _Token:
    token = next(tokens, None)
    if token is None:
        raise ValueError(f"line {prefix.line}: the input ends after a tag; it may be truncated")
    return token


def _form(tokens: Iterator[_Token], token: _Token, depth: int) -> Form:
    """Read the form that starts with ``token``, consuming the rest of it from ``tokens``."""
    if depth > _DEPTH_MAX:
        raise ValueError(f"line {token.line}: more than {_DEPTH_MAX} levels of nesting")
    if token.kind in _PREFIXES:
        tag = f"#{token.value}" if token.kind == "TAG" else f"#:{token.value}"
        form = _form(tokens, _token_after(tokens, token), depth + 1)
        if isinstance(form, Map):
            return form._replace(tag=tag + form.tag)
        return Term(f"{tag} {to_text(form)}")
    if token.kind in _CLOSING:
        forms = _forms(tokens, token, depth)
        if token.kind == "SET_START":
            elements = sorted(map(to_text, forms))
            return Term("#{" + " ".join(elements) + "}")
        return _map(forms, token.line) if token.kind == "MAP_START" else forms
    if token.kind in _PUNCTUATION:
        raise ValueError(f"line {token.line}: unexpected {token.value!r}")
    return _atom(token)


def _map(forms: list[Form], line: int) -> Map:
    """Build a map from alternating keys and values."""
    fields = dict(zip(map(to_text, forms[::2]), forms[1::2], strict=False))
    if 2 * len(fields) != len(forms):
        raise ValueError(f"line {line}: a map has a duplicate key or a key without a value")
    return Map(fields, line)


def _atom(token: _Token) -> Form:
    """Return the value of a single token. One that Python would compare wrongly becomes a ``Term``."""
    value = token.value
    if value is None or type(value) in (int, str, Map):
        form: Form = value
        return form
    if isinstance(value, bool):
        return Term(str(value).lower())
    if token.kind in ("KEYWORD", "SYMBOL", "RATIO") or isinstance(value, float):
        return Term(str(value))
    if isinstance(value, str):  # a character
        return Term(f"\\{value}")
    return Term(f"{value.normalize()}M")  # a decimal
