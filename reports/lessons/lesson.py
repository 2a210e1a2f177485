"""The lesson file format: a YAML list of stages, each with commands, a caption and an optional question.

Every text field is a string or a mapping from language to string.
"""

from __future__ import annotations

from importlib import resources
from pathlib import Path
from typing import Final

import msgspec
import yaml

from tercet.core.suggest import unknown_name_message
from tercet.net.common.user_files import UnusableFile, read_text
from tercet.reports.i18n import LANGUAGES
from tercet.reports.player.page import LocalizedText

from .yaml_nodes import BadLesson, compose, error_at, fields_of, items_of, numbered_lines, string_of

#: The text version labels the choices of a question with the letters a to h.
_MAX_CHOICES: Final = 8

#: The parts of the picture that a lesson can hide. docs/reference/lessons.md describes them.
PARTS: Final = ("role", "timer", "term", "vote", "messages", "no-op", "index", "steps", "commit", "applied")


def in_language(text: LocalizedText, language: str = "en") -> str:
    """Return the text in ``language``, falling back to its first language."""
    if isinstance(text, str):
        return text
    return text.get(language) or next(iter(text.values()), "")


class Line(msgspec.Struct, frozen=True):
    """A command or an expectation, without its comment."""

    text: str
    number: int  # its line in the file, from 1


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """A group of steps with one caption."""

    chapter: LocalizedText = ""  # starts a chapter with this title
    caption: LocalizedText = ""  # shown for all steps of the stage
    do: tuple[Line, ...] = ()  # transcript commands
    quiet: bool = False  # show only the resulting state, not each step
    expect: tuple[Line, ...] = ()  # the state after the stage: "1: leader term=2"
    because: tuple[Line, ...] = ()  # the rules that the caption credits with that state
    introduces: tuple[str, ...] = ()  # hidden parts that are shown from this stage on
    question: LocalizedText = ""  # shown before the commands run
    correct: LocalizedText = ""
    incorrect: tuple[LocalizedText, ...] = ()
    explanation: LocalizedText = ""  # shown after the reader has chosen
    difference: LocalizedText = ""  # how this stage differs from the Raft paper


class Lesson(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a lesson file."""

    title: LocalizedText
    about: LocalizedText  # one-sentence summary for the lesson list
    source: str = ""  # further reading, e.g. "Raft 5.2"
    hides: tuple[str, ...] = ()  # ``PARTS`` that are not shown until a stage introduces them
    stages: tuple[Stage, ...]
    notes: LocalizedText = ""  # speaker notes
    exercises: tuple[LocalizedText, ...] = ()
    name: str = ""  # name on the command line; defaults to the file name
    file: str = ""  # the file that it was read from, for errors; not a field of that file


_STAGE_FIELDS: Final = Stage.__struct_fields__
_LESSON_FIELDS: Final = tuple(name for name in Lesson.__struct_fields__ if name != "file")


def parse_lesson(text: str, name: str = "", file: str = "") -> Lesson:
    """Parse and validate ``text``, the contents of ``file``. ``name`` is the default name of the lesson.

    Raises:
        BadLesson: The lesson is malformed. The error gives the file, the line and the remedy.
    """
    try:
        lesson = _Parser().lesson(compose(text))
    except BadLesson as error:
        raise BadLesson(error.problem, error.line, file) from None
    return msgspec.structs.replace(lesson, name=lesson.name or name, file=file)


class _Parser:
    """Converts the YAML nodes of one file to a ``Lesson``."""

    def __init__(self) -> None:
        self._translated: list[yaml.Node] = []  # the texts that have every language
        self._untranslated: list[tuple[yaml.Node, str]] = []  # the other texts, each with its field

    def lesson(self, node: yaml.Node) -> Lesson:
        """Convert the root node of a file. Raise ``BadLesson`` at the first mistake, with its line."""
        fields = fields_of(
            node,
            "the lesson",
            _LESSON_FIELDS,
            example="title: Elections",
            misplaced=_STAGE_FIELDS + LANGUAGES,
        )
        for required in ("title", "about", "stages"):
            if required not in fields:
                raise error_at(node, f"the lesson has no `{required}`; add `{required}:` without indentation")
        stages = enumerate(items_of(fields["stages"], "`stages`"), 1)
        hides = _optional_parts(fields, "hides", PARTS)
        lesson = Lesson(
            title=self._optional_text(fields, "title"),
            about=self._optional_text(fields, "about"),
            source=string_of(fields["source"], "`source`") if "source" in fields else "",
            hides=hides,
            stages=tuple(self._stage(stage, number, hides) for number, stage in stages),
            notes=self._optional_text(fields, "notes"),
            exercises=self._optional_texts(fields, "exercises"),
            name=string_of(fields["name"], "`name`") if "name" in fields else "",
        )
        if not any(stage.do for stage in lesson.stages):
            raise error_at(
                fields["stages"], "no stage has a `do` field; add commands such as `do: cluster 1 2 3`"
            )
        self._check_translations()
        return lesson

    def _stage(self, node: yaml.Node, number: int, hides: tuple[str, ...]) -> Stage:
        """Convert an item of ``stages``. ``number`` counts from 1, and names the stage in errors."""
        fields = fields_of(
            node,
            f"stage {number}",
            _STAGE_FIELDS,
            example="- do: tick 1",
            misplaced=_LESSON_FIELDS + LANGUAGES,
        )
        if not fields:
            raise error_at(node, f"stage {number} is empty; add `do` or `caption`, or remove it")
        stage = Stage(
            chapter=self._optional_text(fields, "chapter"),
            caption=self._optional_text(fields, "caption"),
            do=_optional_lines(fields, "do"),
            quiet=_optional_flag(fields, "quiet"),
            expect=_optional_lines(fields, "expect"),
            because=_optional_lines(fields, "because"),
            introduces=_optional_parts(fields, "introduces", hides),
            question=self._optional_text(fields, "question"),
            correct=self._optional_text(fields, "correct"),
            incorrect=self._optional_texts(fields, "incorrect"),
            explanation=self._optional_text(fields, "explanation"),
            difference=self._optional_text(fields, "difference"),
        )
        _check_question(stage, fields)
        return stage

    def _optional_text(self, fields: dict[str, yaml.Node], name: str) -> LocalizedText:
        return self._localized(fields[name], name) if name in fields else ""

    def _optional_texts(self, fields: dict[str, yaml.Node], name: str) -> tuple[LocalizedText, ...]:
        items = items_of(fields[name], f"`{name}`") if name in fields else []
        return tuple(self._localized(item, name) for item in items)

    def _localized(self, node: yaml.Node, name: str) -> LocalizedText:
        """Convert a text, or a mapping from every language to a text, that is the field ``name``."""
        if isinstance(node, yaml.MappingNode):
            return self._translations(node, name)
        text = string_of(node, f"`{name}`")
        if not text.strip():
            raise error_at(node, f"`{name}` is empty; write its text, or remove it")
        # A choice such as "n1" or "2" is the same in every language.
        if name not in ("correct", "incorrect"):
            self._untranslated.append((node, name))
        return text

    def _translations(self, node: yaml.MappingNode, name: str) -> dict[str, str]:
        """Convert the field ``name``, which must map every language, and nothing else, to a text."""
        for key, _ in node.value:
            if key.value not in LANGUAGES:
                language = string_of(key, "a language")
                raise error_at(
                    key,
                    f"`{name}`: unknown language {language!r}; use {' and '.join(LANGUAGES)}, "
                    "or put the text in double quotes if it contains a colon or a comma",
                )
        versions = fields_of(node, f"`{name}`", LANGUAGES, "en: text")
        texts = {language: string_of(version, f"`{name}`") for language, version in versions.items()}
        for language in LANGUAGES:
            if not texts.get(language, "").strip():
                raise error_at(node, f"`{name}` has no `{language}` translation; add `{language}: ...`")
        self._translated.append(node)
        return texts

    def _check_translations(self) -> None:
        """Check that either all texts are translated, or none."""
        if not self._translated or not self._untranslated:
            return
        node, name = self._untranslated[0]
        translated_line = self._translated[0].start_mark.line + 1
        raise error_at(
            node,
            f"`{name}` has no translation, but the text on line {translated_line} has one; "
            "write `{en: ..., zh: ...}`",
        )


def _check_question(stage: Stage, fields: dict[str, yaml.Node]) -> None:
    """Check that a stage has either a complete question, or no part of one."""
    if not stage.question:
        for name in ("correct", "incorrect", "explanation"):
            if name in fields:
                raise error_at(fields[name], f"`{name}` needs a `question` in the same stage; add one")
        return
    if not stage.correct:
        raise error_at(fields["question"], "the question has no `correct` choice; add `correct: ...`")
    if not stage.incorrect:
        raise error_at(fields["question"], "the question has no `incorrect` choices; add `incorrect: [...]`")
    if stage.correct in stage.incorrect:
        raise error_at(fields["incorrect"], "`incorrect` contains the correct choice; remove it")
    if len(stage.incorrect) >= _MAX_CHOICES:
        raise error_at(fields["incorrect"], f"a question has at most {_MAX_CHOICES} choices; remove some")


def _optional_flag(fields: dict[str, yaml.Node], name: str) -> bool:
    value = string_of(fields[name], f"`{name}`").lower() if name in fields else "false"
    if value not in ("true", "false"):
        raise error_at(fields[name], f"`{name}` cannot be {value!r}; write true or false")
    return value == "true"


def _optional_parts(fields: dict[str, yaml.Node], name: str, allowed: tuple[str, ...]) -> tuple[str, ...]:
    """Convert a list of ``PARTS``, each of which must be ``allowed``."""
    lines = _optional_lines(fields, name)
    for line in lines:
        if line.text not in PARTS:
            raise BadLesson(unknown_name_message("part", line.text, PARTS), line.number)
        if line.text not in allowed:
            raise BadLesson(f"{line.text!r} is not hidden; add it to the lesson's `hides`", line.number)
    return tuple(line.text for line in lines)


def _optional_lines(fields: dict[str, yaml.Node], name: str) -> tuple[Line, ...]:
    """Convert a block of lines, or a list of such blocks. Omit comments and empty lines."""
    if name not in fields:
        return ()
    node = fields[name]
    blocks = node.value if isinstance(node, yaml.SequenceNode) else [node]
    lines = []
    for block in blocks:
        for number, line in numbered_lines(block, f"`{name}`"):
            without_comment = f" {line}".partition(" #")[0]  # the added space finds a leading "#" too
            words = without_comment.split()
            if words:
                lines.append(_line(words, number, name))
    if not lines:
        raise error_at(node, f"`{name}` is empty; indent its lines below it, or remove it")
    return tuple(lines)


def _line(words: list[str], number: int, name: str) -> Line:
    """Convert one line of the field ``name``. Reject the mistakes that YAML accepts within a block."""
    text = " ".join(words)
    if words[0] == "-":
        raise BadLesson(f"the lines after `{name}: |` are no list; remove the dash, or indent less", number)
    if words[0].endswith(":") and words[0].removesuffix(":") in _STAGE_FIELDS:
        raise BadLesson(f"`{words[0]}` is indented as a line of `{name}`; align it with `{name}`", number)
    if "; " in text:
        raise BadLesson(f"`;` does not separate the parts of `{name}`; give each its own line", number)
    return Line(text, number)


def load_lesson(name: str) -> Lesson:
    """Load a built-in lesson by name or number, or a lesson file by path.

    Raises:
        BadLesson: The lesson does not exist or is malformed.
    """
    lessons = course()
    for number, lesson in enumerate(lessons, 1):
        if name in (lesson.name, str(number)):
            return lesson
    path = Path(name)
    if path.suffix in (".yaml", ".yml") and not path.exists():
        raise BadLesson("no such file", file=name)
    if not path.is_file():
        raise BadLesson(
            unknown_name_message("lesson", name, (*(lesson.name for lesson in lessons), "your own FILE.yaml"))
        )
    try:
        return parse_lesson(read_text(path), path.stem, name)
    except UnusableFile as error:
        raise BadLesson(str(error), file=name) from None
    except OSError as error:
        raise BadLesson(f"cannot read the file: {error.strerror}", file=name) from None


def course() -> tuple[Lesson, ...]:
    """Return the built-in lessons in course order."""
    directory = resources.files(__package__) / "course"
    files = sorted(
        (file for file in directory.iterdir() if file.name.endswith(".yaml")), key=lambda file: file.name
    )
    return tuple(parse_lesson(file.read_text("utf-8"), _name(file.name), file.name) for file in files)


def _name(file: str) -> str:
    """Return the lesson name for a file name: ``03-split-vote.yaml`` becomes ``split-vote``."""
    return file.removesuffix(".yaml").partition("-")[2]
