"""The page of a failed test, as its user operates it in Chromium."""

from __future__ import annotations

from ..pointing_browser import PointingBrowser
from .sequence_runs import page_of

FRAMES = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
#: Returns what is wrong with the geometry of the drawn rows.
GEOMETRY_PROBLEMS = """(() => {
  const boxes = (selector) => [...document.querySelectorAll(selector)].map((item) => {
    const box = item.getBoundingClientRect();
    return { item, left: box.left, right: box.right, top: box.top, bottom: box.bottom };
  });
  const meet = (a, b) => a.left <= b.right && b.left <= a.right && a.top <= b.bottom && b.top <= a.bottom;
  const arrows = boxes("#diagram .flight");
  const found = arrows.length ? [] : ["no arrows"];
  for (const label of boxes("#diagram li > *")) {
    const row = label.item.parentNode.getBoundingClientRect();
    if (arrows.some((arrow) => meet(label, arrow))) found.push(`on an arrow: ${label.item.textContent}`);
    if (label.top < row.top || label.bottom > row.bottom) found.push(`too high: ${label.item.textContent}`);
  }
  boxes("#lane-names b").forEach((name, host, names) => {
    const lifeline = boxes(".lifeline")[host];
    const isAbove = name.left < lifeline.left && lifeline.right < name.right;
    const coversNext = name.right > names[host + 1]?.left + 0.5;
    if (!isAbove || coversNext) found.push(`misplaced: ${name.item.textContent}`);
  });
  for (const box of [document.documentElement, document.getElementById("diagram")]) {
    if (box.scrollWidth > box.clientWidth) found.push(`too wide: ${box.tagName}`);
  }
  return found;
})()"""


class Page(PointingBrowser):
    def show(self, file, width=1400, fragment="", height=800, scheme="light"):
        self.open("about:blank")
        self.emulate(width, height, scheme)
        self.open(file.as_uri() + fragment)

    def open_again(self):
        """Load the current address as someone does who has received it."""
        address = self.evaluate("location.href")
        self.open("about:blank")
        self.open(address)

    def search(self, text):
        self.click("#search")
        self.evaluate("document.getElementById('search').select()")
        self.type(text)

    def texts(self, selector):
        return self.evaluate(f"[...document.querySelectorAll({selector!r})].map((item) => item.textContent)")

    def set_control(self, name, value, event):
        control = f"document.getElementById({name!r})"
        self.evaluate(f"{control}.value = {value!r}; {control}.dispatchEvent(new Event({event!r}))")

    def show_every_step(self):
        self.set_control("filter", "all", "change")

    def step_to(self, text):
        """Step forward until the description of the step has this text."""
        while text not in self.texts("#now")[0]:
            assert self.position[0] < self.position[1], f"no step has {text!r}"
            self.press("ArrowRight")

    @property
    def position(self):
        return tuple(map(int, self.texts("#position")[0].split("/")))


def write_page(directory, result):
    file = directory / "page.html"
    file.write_text(page_of(result), encoding="utf-8")
    return file
