"""A person who uses the console in Chromium."""

from contextlib import contextmanager

from fedbucket.ui.console.server import serve_console
from tests.support.patience import WAIT_TIMEOUT

_MAX_TAB_PRESSES = 60


class Person:
    """The user of one browser tab, with a mouse or with only a keyboard."""

    def __init__(self, context, link, has_mouse):
        self.page = context.new_page()
        self.has_mouse = has_mouse
        self.errors = []
        self.page.set_default_timeout(1000 * WAIT_TIMEOUT)  # in milliseconds
        self.page.on("console", lambda message: self.errors.append(message.text))
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.goto(link)
        self.home = self.page.url

    def reach(self, control):
        """Focus a control, by clicking it or by pressing Tab until it has the focus."""
        if self.has_mouse:
            control.click()
            return
        for _ in range(_MAX_TAB_PRESSES):
            self.page.keyboard.press("Tab")
            if control.evaluate("element => element === document.activeElement"):
                return
        raise AssertionError(f"Tab does not reach {control}")

    def press(self, control, key="Enter"):
        self.reach(control)
        if not self.has_mouse:
            self.page.keyboard.press(key)

    def follow(self, role, name, check_page=True):
        """Activate a link or button, wait for the next page, and run `check` on it if `check_page`."""
        with self.page.expect_navigation():
            self.press(self.page.get_by_role(role, name=name, exact=isinstance(name, str)))
        if check_page:
            self.check()

    def type(self, label, text):
        self.reach(self.page.get_by_label(label).first)
        self.page.keyboard.type(text)

    def check(self):
        """Assert that the page has no logged error, no accessibility violation, and no horizontal overflow."""
        from axe_playwright_python.sync_playwright import Axe

        assert self.errors == []
        audit = Axe().run(self.page, options={"resultTypes": ["violations"], "preload": False})
        assert not audit.response["violations"], audit.generate_report()
        assert self.page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    def click(self, name):
        """Activate the link or button of this name, and return the text of the next page."""
        exact = {"name": name, "exact": isinstance(name, str)}
        with self.page.expect_navigation():
            self.page.get_by_role("button", **exact).or_(self.page.get_by_role("link", **exact)).first.click()
        return self.read()

    def replace(self, field, text):
        """Type over a field's content key by key, so that the browser may drop what the field does not take."""
        field.fill("")
        field.press_sequentially(text)

    def open(self, path=""):
        """Go to a path below the console's overview, and return the page's text."""
        self.page.goto(f"{self.home}{path}")
        return self.read()

    def back(self):
        """Press the browser's Back, and return the page's text. This fails on the browser's own error page."""
        self.page.go_back()
        return self.read()

    def read(self):
        """Return the text of the page's main part, on one line."""
        return " ".join(self.page.inner_text("main").replace("\N{WORD JOINER}", "").split())


@contextmanager
def visiting(browser, source, **options):
    """Serve the console of a client.toml or a bucket's URL, and yield a person with a mouse at its overview."""
    with serve_console(str(source)) as console, browser.new_context(**options) as context:
        yield Person(context, console.link, has_mouse=True)
