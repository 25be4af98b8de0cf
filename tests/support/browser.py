"""Headless Chromium, controlled through the DevTools protocol over a pair of pipes."""

import json
import os
import shutil
import subprocess
import sys
from base64 import b64decode
from contextlib import closing, contextmanager

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually

NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")

_OPTIONS = (
    "--headless=new",
    "--no-sandbox",  # tests may run as root, and the browser opens only the project's pages
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--remote-debugging-pipe",
)
_LAUNCH = """
import os, sys
ours = [os.dup(int(number)) for number in sys.argv[1:3]]
ours = [os.dup2(one, 50 + at) for at, one in enumerate(ours)]
for at, one in enumerate(ours):
    os.dup2(one, 3 + at)  # where Chromium looks for them
os.execv(sys.argv[3], sys.argv[3:])
"""

_CONTRASTS = r"""(() => {
    const channels = (colour) => colour.match(/[\d.]+/g).map(Number);
    const blend = (top, bottom, alpha) => bottom.map((value, at) => alpha * top[at] + (1 - alpha) * value);
    const linear = (value) => value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4;
    const luminance = (colour) =>
        [0.2126, 0.7152, 0.0722].reduce((sum, weight, at) => sum + weight * linear(colour[at] / 255), 0);
    function paint(element, colour) {
        let [red, green, blue, alpha = 1] = channels(colour), pixel = [red, green, blue];
        for (; element; element = element.parentElement) {
            const style = getComputedStyle(element), [r, g, b, a = 1] = channels(style.backgroundColor);
            const total = alpha + a * (1 - alpha);
            if (total) pixel = blend(pixel, [r, g, b], alpha / total);
            alpha = total * style.opacity;
        }
        return blend(pixel, channels(getComputedStyle(document.body).backgroundColor).slice(0, 3), alpha);
    }
    function contrast(element, pseudo) {
        const colours = [getComputedStyle(element, pseudo).color, "rgba(0, 0, 0, 0)"];
        const [text, background] = colours.map((colour) => luminance(paint(element, colour)) + 0.05);
        return Math.max(text / background, background / text);
    }
    const hasText = (node) => node instanceof Text && node.data.trim();
    const visible = [...document.body.querySelectorAll("*")].filter((item) => item.checkVisibility());
    return visible.flatMap((item) => [
        ...[...item.childNodes].filter(hasText).map((node) => [contrast(item), node.data]),
        ...item.placeholder ? [[contrast(item, "::placeholder"), item.placeholder]] : [],
    ]);
})()"""


def find_browser():
    """Return the path of a Chromium executable, or None if none is installed."""
    return next(filter(None, map(shutil.which, NAMES)), None)


def running_browser(home):
    """Return a ``Browser`` as a context manager, or skip the test if Chromium is not installed."""
    if find_browser() is None:
        pytest.skip("Chromium is not installed: apt-get install chromium")
    return closing(Browser(home))


class Browser:
    """A headless browser with a single page."""

    def __init__(self, home):
        commands, ours = os.pipe()
        answers, theirs = os.pipe()
        command = [find_browser(), *_OPTIONS, f"--user-data-dir={home}", "about:blank"]
        with (home / "output").open("wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-c", _LAUNCH, str(commands), str(theirs), *command],
                pass_fds=(commands, theirs),
                stdout=output,
                stderr=output,
            )
        os.close(commands)
        os.close(theirs)
        self._out, self._in = os.fdopen(ours, "wb", 0), os.fdopen(answers, "rb")
        self._number = 0
        self._session = None
        self.complaints = []
        page = eventually(self._find_page, "the browser has opened its page")
        self._session = self._do("Target.attachToTarget", targetId=page, flatten=True)["sessionId"]
        for name in ("Page", "Runtime", "Log"):
            self._do(f"{name}.enable")

    def _find_page(self):
        targets = self._do("Target.getTargets")["targetInfos"]
        return next((target["targetId"] for target in targets if target["type"] == "page"), None)

    def _do(self, method, **parameters):
        self._number += 1
        message = {"id": self._number, "method": method, "params": parameters}
        if self._session is not None:
            message["sessionId"] = self._session
        self._out.write(json.dumps(message).encode() + b"\0")
        while True:
            answer = self._read()
            if answer.get("id") == self._number:
                assert "error" not in answer, answer
                return answer["result"]
            if answer.get("method") in ("Runtime.exceptionThrown", "Log.entryAdded"):
                self.complaints.append(answer["params"])

    def _read(self):
        text = bytearray()
        while (byte := self._in.read(1)) != b"\0":
            assert byte, "the browser has exited"
            text += byte
        return json.loads(text)

    def open(self, address):
        """Load a page from scratch, even if its address differs from the current one only in the fragment."""
        self._do("Page.navigate", url="about:blank")
        self.complaints.clear()
        self._do("Page.navigate", url=address)

    def look(self, program):
        """Evaluate a JavaScript expression and return its value."""
        found = self._do("Runtime.evaluate", expression=program, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def text(self):
        """Return the visible text of the page."""
        return self.look("document.body?.innerText ?? ''")

    def wait_for(self, text):
        eventually(lambda: text in self.text(), f"the page shows {text!r}")

    def wait_for_texts(self, selector, texts):
        eventually(lambda: self.texts(selector) == texts, f"{selector} shows {texts!r:.200}")

    def set_width(self, width, is_dark=False, height=900):
        self._do(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 500,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self._do("Emulation.setEmulatedMedia", features=[scheme])

    def press(self, key, code):
        for kind in ("keyDown", "keyUp"):
            text = {"text": "\r"} if key == "Enter" and kind == "keyDown" else {}
            self._do(
                "Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code, **text
            )

    def type(self, text):
        self._do("Input.insertText", text=text)

    def click(self, selector):
        """Click the middle of the first element that matches a CSS selector."""
        x, y = self.look(
            f"""(element => {{
                element.scrollIntoView({{block: "center"}});
                const box = element.getBoundingClientRect();
                return [box.x + box.width / 2, box.y + box.height / 2];
            }})(document.querySelector({json.dumps(selector)}))"""
        )
        for kind in ("mousePressed", "mouseReleased"):
            self._do("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def texts(self, selector):
        """Return the text of each visible element that matches a CSS selector."""
        elements = f"[...document.querySelectorAll({json.dumps(selector)})]"
        return self.look(f"{elements}.filter(item => item.checkVisibility()).map(item => item.innerText)")

    def lowest_contrast(self):
        """Return the lowest contrast ratio of any visible text, as WCAG defines it, and that text."""
        return min(self.look(_CONTRASTS))

    @contextmanager
    def hidden(self):
        """Cover the page with another tab."""
        other = self._do("Target.createTarget", url="about:blank")["targetId"]
        eventually(lambda: self.look("document.hidden"), "the page is hidden")
        yield
        self._do("Target.closeTarget", targetId=other)
        self._do("Page.bringToFront")

    def picture(self, path):
        data = self._do("Page.captureScreenshot", captureBeyondViewport=True)["data"]
        path.write_bytes(b64decode(data))

    def close(self):
        self._out.close()
        self._in.close()
        self._process.terminate()
        self._process.wait(WAIT_TIMEOUT)
