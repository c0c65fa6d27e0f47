//! Headless Chromium by WebDriver, with the checks that every page must pass.
//!
//! It speaks the protocol itself, because it needs Chromium's own commands: logs and emulation.

use std::path::Path;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::harness::{Home, RunningProcess, eventually};

const AXE: &str = "node_modules/axe-core/axe.min.js";
/// The most that the browser may fetch between two checks, the first load of all files included.
const MAX_BYTES: f64 = 200_000.0;
const RUN_AXE: &str = "
    const tags = ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa', 'best-practice'];
    const options = { preload: false, runOnly: tags, resultTypes: ['violations'] };
    const { violations } = await axe.run(options);
    const serious = violations.filter((one) => ['serious', 'critical'].includes(one.impact));
    const found = serious.map((one) => `${one.nodes[0].html} ${one.nodes[0].failureSummary}`);
    const isWide = document.documentElement.scrollWidth > document.documentElement.clientWidth;
    const isClipped = (part) => part.scrollWidth > part.clientWidth;
    if ([...document.querySelectorAll('.scroll')].some(isClipped)) found.push('a hidden column');
    if ([...document.querySelectorAll('nav')].some(isClipped)) found.push('a hidden menu entry');
    return isWide ? [...found, 'the page scrolls sideways'] : found;";

pub(super) struct Browser {
    client: reqwest::blocking::Client,
    session: String,
    origin: String,
    axe: String,
    _driver: RunningProcess,
    _profile: Home,
}

impl Browser {
    /// Starts a browser that may only call `origin`.
    pub(super) fn start(origin: String) -> Self {
        let axe = postrider_servers::cache_folder("axe-core-4.14.2").join(AXE);
        let axe = std::fs::read_to_string(axe).expect("axe-core: cargo xtask services install");
        let mut command = Command::new("chromedriver");
        let profile = Home::new();
        command.arg("--port=0");
        let driver = RunningProcess::spawn(command);
        let line = driver.wait_for_line("successfully on port ");
        let port = line.rsplit(' ').next().expect("a port").trim_end_matches('.');
        let flags = format!(
            "--headless --no-sandbox --disable-gpu --no-first-run --disable-dev-shm-usage \
             --disable-background-networking --disable-component-update --hide-scrollbars \
             --user-data-dir={}",
            profile.path("").display()
        );
        let wanted = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": {"args": flags.split(' ').collect::<Vec<_>>()},
            "goog:loggingPrefs": {"performance": "ALL", "browser": "ALL"},
            "timeouts": {"script": 120_000},
        }}});
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let client = reqwest::blocking::Client::builder().no_proxy().timeout(None).build();
        let session = format!("http://127.0.0.1:{port}/session");
        let client = client.expect("a client");
        let mut browser = Self { client, session, origin, axe, _driver: driver, _profile: profile };
        let id = browser.send("", &wanted).expect("Chromium starts")["sessionId"].clone();
        browser.session += &format!("/{}", id.as_str().expect("a session"));
        browser.emulate(1280, "light");
        // The start page is the browser's own.
        browser.send("/url", &json!({"url": "about:blank"})).expect("opened");
        for log in ["performance", "browser"] {
            browser.read_log(log);
        }
        browser
    }

    fn send(&self, path: &str, body: &Value) -> Result<Value, Value> {
        let request = self.client.post(format!("{}{path}", self.session)).body(body.to_string());
        let answer = request.send().expect("chromedriver answers");
        let is_done = answer.status().is_success();
        let mut body: Value = serde_json::from_slice(&answer.bytes().expect("read")).expect("JSON");
        if is_done { Ok(body["value"].take()) } else { Err(body["value"]["message"].take()) }
    }

    pub(super) fn run(&self, script: &str) -> Result<Value, Value> {
        self.send("/execute/sync", &json!({"script": script, "args": []}))
    }

    pub(super) fn run_command(&self, name: &str, params: Value) -> Value {
        self.send("/goog/cdp/execute", &json!({"cmd": name, "params": params})).expect(name)
    }

    fn read_log(&self, name: &str) -> Vec<Value> {
        serde_json::from_value(self.send("/se/log", &json!({"type": name})).expect(name))
            .expect(name)
    }

    pub(super) fn emulate(&self, width: u32, scheme: &str) {
        let size = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.run_command("Emulation.setDeviceMetricsOverride", size);
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.run_command("Emulation.setEmulatedMedia", json!({"features": features}));
    }

    pub(super) fn open(&self, path: &str) {
        self.send("/url", &json!({"url": format!("{}{path}", self.origin)})).expect("opened");
    }

    /// Acts on an element as soon as it is there. A refresh may replace it in between.
    #[track_caller]
    pub(super) fn act(&self, xpath: &str, action: &str, body: &Value) {
        eventually(xpath, || {
            let found = self.send("/element", &json!({"using": "xpath", "value": xpath})).ok()?;
            let id = found.as_object()?.values().next()?.as_str()?;
            self.send(&format!("/element/{id}/{action}"), body).ok()
        });
    }

    /// Clicks the link or button with this text, and waits for the next page.
    #[track_caller]
    pub(super) fn click(&self, label: &str) {
        self.click_in("", label);
    }

    /// Does the same in the row of a table that has the text `row`.
    #[track_caller]
    pub(super) fn click_in(&self, row: &str, label: &str) {
        let row =
            if row.is_empty() { String::new() } else { format!("//tr[contains(., '{row}')]") };
        self.run("window.isOld = true").expect("marked");
        // A count may follow the text.
        let is_named =
            format!("normalize-space() = '{label}' or normalize-space(text()) = '{label}'");
        let xpath = format!("{row}//*[self::a or self::button][{is_named}]");
        self.act(&xpath, "click", &json!({}));
        let is_new = "return !window.isOld && document.readyState == 'complete'";
        eventually(label, || self.run(is_new).ok().filter(|is_new| *is_new == true));
    }

    /// Types into the field with this label. In a list, that selects an entry.
    #[track_caller]
    pub(super) fn fill(&self, label: &str, text: &str) {
        self.act(
            &format!("//*[@id = //label[. = '{label}']/@for]"),
            "value",
            &json!({"text": text}),
        );
    }

    pub(super) fn read(&self) -> String {
        let text = self.run("return document.querySelector('main').innerText").unwrap_or_default();
        text.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Waits until the page shows a text by itself.
    #[track_caller]
    pub(super) fn wait_for_text(&self, text: &str) {
        let what = format!("{text:?} in {:?}", self.read());
        eventually(&what, || self.read().contains(text).then_some(()));
    }

    /// Keeps a screenshot, and checks the page and all requests since the last check. Returns how
    /// many bytes those took.
    #[track_caller]
    pub(super) fn check(&self, name: &str) -> f64 {
        let whole = self.run_command("Page.getLayoutMetrics", json!({}))["cssContentSize"].clone();
        let height = whole["height"].as_f64().expect("a height").min(2_400.0);
        let clip = json!({"x": 0, "y": 0, "width": whole["width"], "height": height, "scale": 1});
        let options = json!({"captureBeyondViewport": true, "clip": clip});
        let shot = self.run_command("Page.captureScreenshot", options);
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("console");
        std::fs::create_dir_all(&folder).expect("made");
        let png = BASE64.decode(shot["data"].as_str().expect("a picture")).expect("Base64");
        std::fs::write(folder.join(format!("{name}.png")), png).expect("written");
        let script = format!("{};\nreturn (async () => {{ {RUN_AXE} }})();", self.axe);
        assert_eq!(self.run(&script), Ok(json!([])), "{name}");
        for line in self.read_log("browser") {
            let is_harmless = line["source"] == "network" || line["level"] == "DEBUG";
            assert!(is_harmless, "{name}: a script or the policy failed: {line}");
        }
        let mut bytes = 0.0;
        for line in self.read_log("performance") {
            let event: Value =
                serde_json::from_str(line["message"].as_str().expect("text")).expect("JSON");
            let Value::String(method) = &event["message"]["method"] else { continue };
            let params = &event["message"]["params"];
            if method == "Network.requestWillBeSent" {
                let url = params["request"]["url"].as_str().expect("an address");
                assert!(url.starts_with(&format!("{}/", self.origin)), "{name}: {url}");
            } else if method == "Network.loadingFinished" {
                bytes += params["encodedDataLength"].as_f64().expect("a size");
            }
        }
        assert!(bytes <= MAX_BYTES, "{name}: {bytes} bytes");
        bytes
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.client.delete(&self.session).send();
    }
}
