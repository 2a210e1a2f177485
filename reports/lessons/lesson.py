"""A lesson as its author writes it: a YAML file of scenes, each with commands, a caption, perhaps a question.

A text is a string, or one string for each language.
"""

from __future__ import annotations

from importlib import resources
from pathlib import Path

import msgspec
import yaml

from tercet.core.suggest import no_such
from tercet.reports.player.page import Words

__all__ = [
    "BadLesson", "Lesson", "Scene", "course", "in_language", "load_lesson", "parse_lesson",
]  # fmt: skip


class _Loader(yaml.BaseLoader):
    """Takes every value as the text that it is written as: an answer may be 2, or no."""


def in_language(words: Words, language: str = "en") -> str:
    """A text in that language, or in the first that it has."""
    if isinstance(words, str):
        return words
    return words.get(language) or next(iter(words.values()), "")


_GUIDE = "docs/teaching.md shows the format"


class BadLesson(ValueError):
    """The file is no lesson, or one that cannot be played; the message says what to change."""


class Scene(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A few steps with what is said about them."""

    chapter: Words = ""  # begins one of that name
    say: Words = ""  # the caption, from the scene's first step to its last
    do: str | tuple[str, ...] = ""  # commands of a transcript, one a line; perhaps in several parts
    quiet: bool = False  # what happens is not shown step by step, only what came of it
    expect: str = ""  # what is true after it, a member a line: "1: leader term=2"
    ask: Words = ""  # a question, put before anything happens
    right: Words = ""
    wrong: tuple[Words, ...] = ()
    because: Words = ""  # shown with the answer


class Lesson(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One file."""

    title: Words
    about: Words  # a sentence for the list of lessons
    source: str = ""  # where to read on, e.g. "Raft 5.2"
    scenes: tuple[Scene, ...]
    notes: Words = ""  # for the speaker
    exercises: tuple[Words, ...] = ()
    name: str = ""  # how it is called on the command line; of the file


def parse_lesson(text: str, name: str = "") -> Lesson:
    """Read a lesson from the text of its file.

    Raises:
        BadLesson: it is none; the message names the place and what belongs there.
    """
    try:
        found = msgspec.convert(yaml.load(text, _Loader), Lesson, strict=False)
    except yaml.MarkedYAMLError as problem:
        line = problem.problem_mark.line + 1 if problem.problem_mark else 1
        raise BadLesson(f"no lesson: line {line} is no YAML, {problem.problem}; {_GUIDE}") from None
    except (yaml.YAMLError, msgspec.ValidationError) as problem:
        raise BadLesson(f"no lesson: {problem}; {_GUIDE}") from None
    for number, scene in enumerate(found.scenes, 1):
        if scene.ask and not (scene.right and scene.wrong):
            raise BadLesson(f"the question of scene {number} needs a `right` answer and `wrong` ones")
        if (scene.right or scene.wrong or scene.because) and not scene.ask:
            raise BadLesson(f"scene {number} has answers, but does not `ask` anything")
    if not any(scene.do for scene in found.scenes):
        raise BadLesson("nothing happens: no scene has commands to `do`, such as `cluster 1 2 3`")
    return msgspec.structs.replace(found, name=found.name or name)


def load_lesson(name: str) -> Lesson:
    """A lesson of the course by its name or number, or one in a file.

    Raises:
        BadLesson: there is none, or the file is no lesson.
    """
    lessons = course()
    for number, lesson in enumerate(lessons, 1):
        if name in (lesson.name, str(number)):
            return lesson
    path = Path(name)
    if path.suffix in (".yaml", ".yml") and not path.exists():
        raise BadLesson("there is no such file")
    if not path.is_file():
        raise BadLesson(no_such("lesson", name, (*(lesson.name for lesson in lessons), "your own FILE.yaml")))
    try:
        return parse_lesson(path.read_text(encoding="utf-8"), path.stem)
    except UnicodeDecodeError:
        raise BadLesson(f"{name} is no text; a lesson is a YAML file") from None


def course() -> tuple[Lesson, ...]:
    """All lessons that come with the program, in the order of the course."""
    folder = resources.files(__package__) / "course"
    files = sorted((file for file in folder.iterdir() if file.name.endswith(".yaml")), key=lambda f: f.name)
    return tuple(parse_lesson(file.read_text("utf-8"), _name(file.name)) for file in files)


def _name(file: str) -> str:
    """``03-split-vote.yaml`` is ``split-vote``."""
    return file.removesuffix(".yaml").partition("-")[2]
