"""A browser whose mouse and finger hit whatever is drawn at a point, as those of a user do."""

from __future__ import annotations

import json

from .browser import Browser


class PointingBrowser(Browser):
    """Adds real clicks and taps."""

    def click(self, selector: str) -> None:
        """Click the center of the first element that matches."""
        point = self._center_of(selector)
        for kind in ("mousePressed", "mouseReleased"):
            self._call("Input.dispatchMouseEvent", {"type": kind, "button": "left", "clickCount": 1, **point})

    def tap(self, selector: str) -> None:
        """Touch the center of the first element that matches."""
        point = self._center_of(selector)
        self.evaluate("wasClicked = false; addEventListener('click', () => { wasClicked = true; })")
        self._call("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [point]})
        self._call("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
        self.wait("wasClicked")  # the page gets the click a little later

    def _center_of(self, selector: str) -> dict[str, float]:
        point: dict[str, float] = self.evaluate(f"""(async () => {{
            const find = () => document.querySelector({json.dumps(selector)});
            find().scrollIntoView({{ block: "nearest" }});
            await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
            const {{ x, y, width, height }} = find().getBoundingClientRect();
            return {{ x: x + width / 2, y: y + height / 2 }};
        }})()""")
        return point
