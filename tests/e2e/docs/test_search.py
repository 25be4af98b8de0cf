"""The site's search, in a browser."""

import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.browser import running_browser
from tests.support.clusters import eventually
from tests.support.project import PROJECT

PAGES = {
    "index": "# Home\n\nA client may use `Client.call_once`. Each `Client.call_once` has a key.",
    "api": "# `Client.call_once`\n\nRun a command.",
    "restore": "# Restore\n\nPass `--advance`.",
    "messages": "# Messages\n\n`error: no leader`",
    "routes": "# Routes\n\n`GET /v1/health`",
}
RESULTS = {
    "--advance": ["Restore"],
    "error: no leader": ["Messages"],
    "--:+^~": [],
    "Client.call_once()": ["Client.call_once", "Home"],
    "***": [],
    "/v1/health": ["Routes"],
    "adva*": ["Restore"],
}
# Indexing the whole manual takes seconds, so this site has the project's settings but other pages.
SETTINGS = """
INHERIT: {project}/mkdocs.yml
nav: [index.md]
validation: {{omitted_files: ignore}}
hooks: [hooks.py]
"""


@pytest.mark.nightly
def test_search_finds_options_messages_and_names_despite_their_punctuation(tmp_path):
    for folder in "docs", "browser":
        (tmp_path / folder).mkdir()
    for name, text in PAGES.items():
        (tmp_path / "docs" / f"{name}.md").write_text(text)
    (tmp_path / "mkdocs.yml").write_text(SETTINGS.format(project=PROJECT))
    (tmp_path / "hooks.py").write_text("from tools.site_pages import on_post_build")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path / "site")

    with (
        running_browser(tmp_path / "browser") as browser,
        ThreadingHTTPServer(("127.0.0.1", 0), handler) as server,
    ):
        build = [sys.executable, "-m", "mkdocs", "build", "--config-file", tmp_path / "mkdocs.yml"]
        subprocess.run(build, cwd=PROJECT, check=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            browser.open(f"http://127.0.0.1:{server.server_port}/search.html?q=nothing")
            browser.wait_for("No results found")
            for query, titles in RESULTS.items():
                browser.look("document.getElementById('mkdocs-search-results').replaceChildren()")
                browser.look("document.getElementById('mkdocs-search-query').select()")
                browser.type(query)
                browser.press("End", 35)  # The page searches when a key is released.
                eventually(lambda: browser.texts("#mkdocs-search-results p"), f"a search for {query} ends")
                # A page is listed twice: as a whole, and as its first section.
                assert list(dict.fromkeys(browser.texts("#mkdocs-search-results h3"))) == titles, query
        finally:
            server.shutdown()
