"""Headless Chromium, for the tests `page` and `manual`."""
import base64, json, os, shutil, subprocess, sys, time, urllib.request

ELEMENT = "element-6066-11e4-a52e-4f735466cecf"


def install_browser():
    if not shutil.which("chromedriver"):
        quiet = {"stdout": subprocess.DEVNULL, "check": True}
        subprocess.run(["apt-get", "update", "--quiet"], **quiet)
        packages = ["chromium", "chromium-driver", "fonts-dejavu-core"]
        subprocess.run(["apt-get", "install", "--quiet", "--yes", "--no-install-recommends", *packages], **quiet)


def within(seconds, what, holds):
    end = time.time() + seconds
    while time.time() < end:
        result = holds()
        if result:
            return result
        time.sleep(0.1)
    sys.exit(f"FAILED: not within {seconds} s: {what}")


class Browser:
    def __init__(self, pictures):
        install_browser()
        os.makedirs(pictures, exist_ok=True)
        self.pictures = pictures
        self.driver = subprocess.Popen(["chromedriver", "--port=9515"], stdout=subprocess.DEVNULL)
        options = {"args": ["--headless=new", "--no-sandbox", "--disable-gpu", "--window-size=1200,1400"]}
        wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        session = within(20, "chromedriver responds", lambda: self.start(wanted))
        self.session = session["sessionId"]

    def close(self):
        self.call("DELETE", f"/session/{self.session}")
        self.driver.terminate()

    def start(self, wanted):
        try:
            return self.call("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
        except OSError:
            return None

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:9515{path}", data, method=method)
        with urllib.request.urlopen(request, timeout=30) as answer:
            return json.load(answer)["value"]

    def post(self, path, body):
        return self.call("POST", f"/session/{self.session}{path}", body)

    def run(self, script):
        return self.post("/execute/sync", {"script": script, "args": []})

    def first_paint(self, url):
        self.post("/url", {"url": url})
        first = "performance.getEntriesByName('first-contentful-paint')[0]"
        within(10, "the first paint", lambda: self.run(f"return !!{first}"))
        return self.run(f"return {first}.startTime")

    def text(self, element):
        return self.run(f"return document.getElementById('{element}').innerText")

    def tool(self, command, **parameters):
        return self.post("/goog/cdp/execute", {"cmd": command, "params": parameters})

    def type(self, element, text):
        found = self.post("/element", {"using": "css selector", "value": "#" + element})[ELEMENT]
        self.post(f"/element/{found}/clear", {})
        self.post(f"/element/{found}/value", {"text": text})

    def click(self, selector):
        found = self.post("/element", {"using": "css selector", "value": selector})[ELEMENT]
        self.post(f"/element/{found}/click", {})

    def picture(self, name):
        image = self.tool("Page.captureScreenshot", captureBeyondViewport=True)["data"]
        with open(os.path.join(self.pictures, name + ".png"), "wb") as file:
            file.write(base64.b64decode(image))

    def errors(self):
        return [line["message"] for line in self.post("/se/log", {"type": "browser"})
                if line["level"] == "SEVERE" and line["source"] != "network"]


def check(holds, what):
    print(("ok      " if holds else "FAILED  ") + what, flush=True)
    if not holds:
        sys.exit(1)
